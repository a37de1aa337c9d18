"""Fault injection for a local cluster of real node processes.

Start reading at fault.py, which defines the interface of a fault. nodes.py, network.py and members.py have the
individual faults, and schedule.py decides when each one runs. cluster.py and small_disk.py provide the means
to inject them.
"""
