"""Lets one copy of a backend's coroutines serve both the asynchronous and the synchronous client.

A coroutine that waits only through waits.py runs on an asyncio event loop, and also as a blocking call on the caller's
thread (blocking_call.py). threads.py and native_loop.py serve the work that needs a thread of its own.
timers.py, tasks.py and shutdown.py keep that work going under mocked time, and let it end with its loop or its program.
"""
