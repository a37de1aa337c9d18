"""The `kvstore` command-line program.

Start reading at `main.py`, which finds the requested command and turns its result into an exit code. The commands are
in `commands/`, and the code that they share is in `common/`.
"""
