"""Code that `import` and `export` share."""
