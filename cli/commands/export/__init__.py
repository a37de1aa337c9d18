"""The `export` command, which writes keys as JSON Lines or as files in a directory.

Start reading at `command.py`. `json_lines.py` writes one file, and `target_directory.py` writes a directory safely. The
code that `export` shares with `import` is in `cli/common/transfer/run.py` and `cli/common/transfer/export_format.py`.
"""
