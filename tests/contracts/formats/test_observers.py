"""Pinned messages of peer protocol 19, and a leader in a file's change log. Later releases must read them."""

import sqlite3
from contextlib import closing

from msgspec import msgpack

import kvstore
from kvstore.cluster.model.locks.leadership import Leadership
from kvstore.cluster.protocol.messages.locks import ElectionAck, LeaderChanged, ObserveElections

MESSAGES = {
    b"\x93\x40\x02\x91\xc4\x07\0lock/a": ObserveElections(2, [b"\0lock/a"]),
    b"\x93\x41\xc4\x07\0lock/a\x92\x07\xa1x": LeaderChanged(b"\0lock/a", Leadership(7, "x")),
    b"\x93\x41\xc4\x07\0lock/a\x92\x07\xc0": LeaderChanged(b"\0lock/a", Leadership(7, None)),
    b"\x91\x42": ElectionAck(),
}


def test_pinned_messages_are_decoded():
    for encoded, message in MESSAGES.items():
        assert msgpack.decode(encoded, type=type(message)) == message


def test_file_logs_leaders_in_the_pinned_format(tmp_path):
    with kvstore.open(tmp_path / "app.db") as db, db.election("a").observe(), db.election("a", candidate="x") as won:
        term = won.term
        won.renew()
    with closing(sqlite3.connect(tmp_path / "app.db")) as file:
        logged = [msgpack.decode(row) for (row,) in file.execute("SELECT change FROM changes ORDER BY number")]
    assert logged[1:] == [[b"\0lock/a", "put", term, b"x", None], [b"\0lock/a", "delete", term, None, None]]
