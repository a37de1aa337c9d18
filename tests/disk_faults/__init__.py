"""The disk fault sweep, which injects one fault at a time into real SQLite files. See docs/design/verification.md."""
