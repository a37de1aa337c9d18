"""A reference model of the public API, and a state machine that compares the stores with it.

model/ says what the manual promises. rules/ has one module of calls for each subject, machine.py runs them, and stores/
starts the product in virtual time. mutants/ has the faults that all this must catch. See docs/design/verification.md.
"""
