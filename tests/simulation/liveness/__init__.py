"""The liveness mode, which makes the faults of a minority permanent and requires the majority to serve.

shapes.py draws a seed's options, lasting_faults.py injects the faults, probes.py sends the requests that must succeed,
and scenario.py puts them in order.
"""
