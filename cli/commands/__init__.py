"""The commands of the `kvstore` program, each in the module or package that is named after it.

To add a command, define a click command called `<name>_command` in `<name>.py` or `<name>/command.py`, and list its
name and summary in `cli/summaries.py`. Commands do not import each other; shared code belongs in `cli/common/`.
A command imports slow dependencies (the client, aiohttp, rich) inside the function that needs them, so that its help,
its usage errors and its shell completion stay quick.
"""
