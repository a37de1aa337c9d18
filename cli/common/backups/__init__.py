"""Code that `backup`, `restore` and `copy` share."""
