"""The `export` command, which writes keys as files in a directory.

Start reading at `command.py`. `target_directory.py` writes the files safely. The code that `export` shares with
`import` is in `cli/common/transfer.py` and `cli/common/export_format.py`.
"""
