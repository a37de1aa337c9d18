"""The synchronous client, which wraps the asynchronous one for code without `await`.

Start with client.py. It runs each call on the event loop in background_loop.py, or on the caller's own thread through
calling_thread.py.
"""
