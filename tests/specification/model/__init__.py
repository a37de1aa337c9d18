"""The reference model of kvstore. It follows the manual, and imports nothing from the product.

Read state.py, keys.py, history.py and locks.py in that order. Each has one class that extends the previous one.
"""
