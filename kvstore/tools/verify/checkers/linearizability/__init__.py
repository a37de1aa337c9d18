"""The search for a linearization of one key's operations: a sequential order that explains every response.

translation.py turns operations into steps (steps.py), and search.py orders the steps. Start reading at search.py. The
other modules precompute data for the search. Nothing in this package uses a clock or does I/O.
"""
