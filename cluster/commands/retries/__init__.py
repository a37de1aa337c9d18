"""Makes a write safe to retry: the retry gets the first outcome and changes nothing.

service.py chooses where the first outcome is stored:

- A single-key write with a request id or a version 7 UUID uses the request log of its key (request_ids.py).
- Any other single-key write, and a transaction, commits an idempotency record together with the write (records.py).
- A weak increment or append with a `change_id` is remembered in its node's memory (change_ids.py).
- A batch, a prefix delete, and a lock, election or vote request write a record before they run, and add the response
  afterwards (recorded_responses.py).

key_age.py judges whether a key is too old or too far ahead, and replays.py completes a stored outcome for its retry.
"""
