"""The checks and calculations that must give the same result on a cluster, a file and an engine.

Start with validation.py, which checks the parameters of a request.
"""
