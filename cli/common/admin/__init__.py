"""Code for the commands that start, inspect and change a cluster."""
