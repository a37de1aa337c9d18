"""The presentation of consistency violations.

minimal.py shrinks a counterexample, and timeline.py draws violations as a web page.
"""
