"""Small models that run the product's protocol classes under random message schedules, without nodes or an event loop.

Each `*_model.py` module has one model. Its test module runs the model with the real rules, and with mutants that each
lack one rule. Start reading at register_model.py. `python -m tests.simulation.protocol.campaign` runs many more seeds
than the test suite.
"""
