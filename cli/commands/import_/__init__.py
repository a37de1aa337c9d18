"""The `import` command, which stores the files of a directory as keys. (`import` itself is a Python keyword.)

Start reading at `command.py`. `source_directory.py` finds the files and their keys. The code that `import` shares with
`export` is in `cli/common/transfer.py` and `cli/common/export_format.py`.
"""
