"""Code that `backup`, `restore` and `copy` share. Start with snapshot.py."""
