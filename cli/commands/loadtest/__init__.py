"""The `loadtest` command. command.py has the options, and run.py runs the test, which is in `kvstore.loadtest`."""
