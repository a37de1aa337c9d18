"""Measures the gain of each optimisation, by comparing a cluster that has it with one that does not."""
