"""Computes the balance and overhead of clusters of 3 to 1,000 nodes, for docs/design/scale.md.

No node is started. cost_model.py calls the nodes' own placement code and encoders, and __main__.py writes the tables
and the plot.
"""
