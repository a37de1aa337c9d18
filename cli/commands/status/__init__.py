"""The `status` command. command.py shows the members, and problems.py fetches and prints the problems."""
