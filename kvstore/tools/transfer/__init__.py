"""Imports keys from a file or a directory, and exports them to one. See docs/guides/import-export.md.

To import a file, the package `formats` reads its records and loader.py writes them. json_lines.py exports to a file.

For a directory, start with export_format.py, which describes its layout. directory_import.py stores the files that
source_directory.py finds, and directory_export.py writes files through target_directory.py. Both resume after an
interruption by skipping every key whose value, content type and expiry time already match. They keep no list of
finished keys, because such a list would be wrong as soon as someone else changed the store or the directory.
"""
