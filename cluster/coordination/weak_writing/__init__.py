"""The weak write path."""
