import pytest

from kvstore.api.parsers.server_sent_events import EventParser

STREAM = b'retry: 500\nid: 1\n\n: alive\nid: 2\n\nevent: intent\ndata: {"key": "a: b"}\n\ndata: {"cut'
EVENTS = [
    {b"retry": b"500", b"id": b"1"},
    {b"": b"alive", b"id": b"2"},
    {b"event": b"intent", b"data": b'{"key": "a: b"}'},
]


@pytest.mark.parametrize("size", [1, 2, 3, 17, 18, len(STREAM)])
def test_only_complete_events_are_returned_however_the_stream_is_split(size: int) -> None:
    parser = EventParser()
    chunks = [STREAM[start : start + size] for start in range(0, len(STREAM), size)]
    assert [event for chunk in chunks for event in parser.feed(chunk)] == EVENTS
