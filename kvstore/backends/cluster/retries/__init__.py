"""Makes the attempts of one request, until the request succeeds, fails permanently or reaches its deadline.

Start with retry_policy.py, which decides when a retry is safe and which error the caller gets.

    retry_loop.py         repeats attempts until one is final
    node_choice.py        chooses the node for the next attempt
    hedging.py            overlaps the attempts of reads, lock renewals and lock waits
    attempts.py           makes one attempt, and records its outcome
    fast_path.py          decides whether it can go out without a task or a timer
    idempotency_keys.py   chooses its idempotency key
    lock_tokens.py        tracks its lock token
    call_builder.py       builds its HTTP request
    delivery.py           waits for its response
"""
