"""The presentation of violations. minimal.py shrinks a counterexample, and timeline.py draws findings as a web page."""
