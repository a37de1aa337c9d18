"""The formats of request and response bodies.

The modules are independent. Start with operation_json.py, which batches and transactions use.
"""
