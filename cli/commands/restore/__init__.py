"""The `restore` command."""
