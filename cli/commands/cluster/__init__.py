"""The `kvstore cluster` commands, which add, remove and replace members of a running cluster.

Start reading at `command.py`, which defines the subcommands. `actions.py` implements them, `requests.py` chooses the
node for each request, `wait.py` waits for a change to finish, and `render.py` prints the results.
"""
