"""Test whether a store keeps its consistency guarantees, in the style of Jepsen. This package backs `kvstore verify`.

Workloads (workloads/) send operations to the store while faults (faults/) disturb it. Every invocation and completion
is recorded in a history (history.py). Checkers (checkers/) then look for violations in the history, and explain/
presents the violations that they find. Start reading at history.py, then judge.py and runs.py.

To record and check a history from your own code:

    recorder = Recorder(time.monotonic)                # kvstore.verify.history
    invocation = recorder.begin("p1", "put", "k", value="1")
    ...                                                # Send the request.
    recorder.ok(invocation, version=written.version)   # Or conflict, fail or unknown.
    result = judge(recorder.history())                 # kvstore.verify.judge
    assert result.verdict is Verdict.VALID
"""
