"""Handles the requests with which operators inspect and manage a cluster."""
