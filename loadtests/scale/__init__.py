"""The figures of docs/design/scale.md.

cost_model.py computes them with the nodes' own placement code, and command.py writes that table. real_nodes.py starts
a large cluster, and throughput.py measures what a call costs in one.
"""
