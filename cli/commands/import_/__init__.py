"""The `import` command, which stores the records of a file or the files of a directory. (`import` is a Python keyword.)

Start reading at `command.py`. For a file, the package `formats` reads the records and `loader.py` writes them. For a
directory, `source_directory.py` finds the files and their keys. The code that `import` shares with `export` is in
`cli/common/transfer/run.py` and `cli/common/transfer/export_format.py`.
"""
