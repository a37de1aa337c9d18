"""The executable specification: a reference model of the public API, and a state machine that compares stores with it.

Start with model/. docs/design/verification.md explains how to run the machine.
"""
