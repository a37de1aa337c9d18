"""The request handlers of the HTTP API, with one module for each group of routes.

A handler takes a RequestContext, calls the cluster, and returns a Response or raises a Problem. The table that
maps paths to handlers is in ../routes.py. Start reading at keys/kv.py, which serves GET, PUT and DELETE of one key.
"""
