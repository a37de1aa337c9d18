"""Presents request traces to people (request_trace.py) and exports them to OpenTelemetry (otlp.py).

The spans of a trace are collected by the package cluster/tracing.
"""
