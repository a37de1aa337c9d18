"""The `lock` command, which manages distributed locks.

Start reading at `command.py`, which defines the subcommands. `run.py` implements `lock run`. The code that `lock`
shares with `elect` is in `cli/common/locks/options.py` and `cli/common/locks/requests.py`.
"""
