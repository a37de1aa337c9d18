"""Connects the handlers of writes to the pipeline in cluster/commands/, which decides how a write runs."""
