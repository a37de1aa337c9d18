"""Admission control: rejects excess requests early, so that the admitted requests finish before their timeouts.

Start with controller.py. latency_estimator.py predicts how long a new request will take.
"""
