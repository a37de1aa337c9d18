"""The search for a linearization of one key's operations: a sequential order that explains every response.

Start reading at search.py, which tries possible orders. translation.py first reduces each operation to the key states
that it requires and writes (the class `Step` in steps.py). The other modules precompute data for the search. Nothing in
this package uses a clock or does I/O.
"""
