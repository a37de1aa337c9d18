"""Handles watches, the progress requests of mirrors, and the observers of elections."""
