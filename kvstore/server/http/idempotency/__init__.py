"""Makes a request with an Idempotency-Key safe to retry: the retry gets the first response and changes nothing.

keys.py parses the header; start reading there. Where the first response is stored depends on the request:

- A single-key write whose key is a request id stores its result in the request log of the written key.
- Any other single-key write, and a transaction, commits an idempotency record together with the write
  (atomic_writes.py).
- A batch, a prefix delete, and a lock, election or vote request write a record before they run, and add the response
  afterwards (recorded_responses.py).

key_age.py refuses a generated key that may have outlived its record.
uuids.py makes a version 7 UUID safe to use as a request id.
record_pointers.py finds the record of an attempt that had another secret of the same access token.
replays.py looks for a stored response before the node rejects a request that may be a retry.
replication.py makes a replay reach a higher `w` than that of the first attempt.
"""
