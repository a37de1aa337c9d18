"""Classifies failures, and turns them into the errors that users see.

Start with error_mapping.py. outages.py defines the errors that mean "try again later".
"""
