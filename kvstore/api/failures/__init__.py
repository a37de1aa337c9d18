"""Classifies failures, and turns them into the errors that users see."""
