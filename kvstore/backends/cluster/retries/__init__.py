"""A part of the cluster backend."""
