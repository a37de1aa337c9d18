"""Decides how each write of a client runs. command.py defines what a client asks for, and pipeline.py has the stages.

A batch (batches.py) and a prefix delete (prefix_deletes.py) send each of their writes through the same pipeline.
"""
