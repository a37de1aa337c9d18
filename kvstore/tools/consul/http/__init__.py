"""Serves Consul's HTTP API. server.py has the table of routes."""
