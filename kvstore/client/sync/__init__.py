"""The synchronous client, which wraps the asynchronous one for code without `await`.

Start with client.py. It runs each call on the caller's thread, and leaves the work that goes on between calls to the
event loop in background_loop.py.
"""
