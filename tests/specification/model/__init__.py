"""What the manual promises, in plain Python. The model imports nothing from the product.

Read state.py first. After that, each subject can be read alone:

    keys      keys.py, then listings.py and retries.py
    locks     locks.py, and registrations.py for registered keys
    watches   watches.py
    history   policies.py, history.py, then rollbacks.py and gaps.py
    quotas    quotas.py
    outages   site.py
    copies    copies.py

store.py combines them. A result is a plain value, or a dict of the attributes that the client's result must have.
"""
