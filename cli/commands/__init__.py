"""The commands of the `kvstore` program, each in the module or package that is named after it.

`COMMANDS` in `cli/main.py` maps every command to its module, which defines a click command called `<name>_command`.
Commands do not import each other; shared code belongs in `cli/common/`. `kvstore --help` imports every command, so a
command imports slow dependencies (the client, aiohttp, rich) inside the function that needs them.
"""
