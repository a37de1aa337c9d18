"""The request pipeline: the steps that every HTTP request goes through before and after its handler.

Start reading at `dispatcher.py`, which admits a request and calls its handler. `context.py` holds the state of one
request, `route.py` says how to handle it, and `service.py` holds the components that all requests share. `errors.py`
and `rejections.py` produce the responses to requests that fail or are rejected.
"""
