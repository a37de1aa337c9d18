"""The `demo` command, which demonstrates and checks the main guarantees of kvstore on a temporary local cluster.

Start reading at `command.py`, which runs the steps in `steps.py`, `fencing.py` and `partition.py` in order.
`narrator.py` prints the explanations and records which claims were confirmed, and `cluster.py` manages the nodes.
"""
