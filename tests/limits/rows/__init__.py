"""The rows for docs/reference/limits.md, by section of that page, and for the shapes that a request can have."""
