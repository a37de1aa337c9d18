"""Code for the commands that read and write keys."""
