"""Handles watches, the progress requests of mirrors, and the observers of elections.

Start with watch.py. event_stream.py sends the events of both watches and observers.
"""
