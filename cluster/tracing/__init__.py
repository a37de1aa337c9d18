"""Works out where the time of a slow or traced request went.

Each node records its waits all the time (link/span_recorder.py), and a trace is assembled only on demand. Start with
tracer.py, which collects the spans. attribution.py finds the critical path and the node that caused a delay.
"""
