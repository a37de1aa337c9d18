"""Reads and validates the configuration of a node.

Start with settings.py, which defines every setting. node_config.py loads the settings from flags, environment variables
and a TOML file. validation.py checks combinations of settings, and environment.py finds misspelled variables.
"""
