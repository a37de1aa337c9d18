"""The `usage` command. report.py adds up the pages of a store, and render.py prints the result."""
