"""Idempotency records must stay readable by other releases, so their fingerprints never change."""

import json
from pathlib import Path

import pytest
from msgspec import msgpack

from kvstore import Delete, Fence, Get, OutcomeUnknown, Put
from kvstore.api.idempotency import fingerprints
from kvstore.cluster.model.intents import TxnApplied, TxnOutcome
from kvstore.cluster.model.operations import AddAction, AppendAction, AtomicOperation, SetAction, TouchAction
from kvstore.cluster.model.requests import Condition, ConditionKind
from kvstore.cluster.model.requests import FencingToken as KeyFence
from tests.contracts.formats.idempotent_requests import STORES

RELEASED = json.loads(Path(__file__).with_name("fingerprints.json").read_text())


@pytest.mark.parametrize(
    "store", ["file", *(pytest.param(name, marks=pytest.mark.cluster) for name in ("node", "etcd"))]
)
def test_idempotency_records_keep_their_released_names_and_have_the_fingerprint_in_both_fields(store, tmp_path):
    recorded = STORES[store](tmp_path)
    assert {name: recorded.get(name) for name in RELEASED[store]} == {
        name: [fingerprint] * 2 for name, fingerprint in RELEASED[store].items()
    }


def test_version_1_fingerprints_do_not_change():
    actions = [
        None,
        SetAction(None),
        SetAction(b"v", "t", True),
        SetAction(b"v", "t", returns_old=True),
        AddAction("2", "0"),
        TouchAction(),
    ]
    operations = [(b"k", AtomicOperation(action)) for action in actions]
    operations.append(
        (
            b"k",
            AtomicOperation(
                AppendAction(b"v", "t", 9), Condition(ConditionKind.IF_VERSION, 7), b"e", KeyFence("l", 1), 5
            ),
        )
    )
    found = [
        fingerprints.atomic_write_fingerprint(operations, (frozenset({9, 1}), 3, "*")),
        fingerprints.batch_fingerprint([Put("k", b"v", None, ttl=1.5), Get("k", Fence("l", 1)), Delete("k")]),
        fingerprints.prefix_delete_fingerprint(b"p", b"a"),
        fingerprints.http_request_fingerprint("DELETE", "/v1/kv", None, ("p", "", 0, False), b""),
    ]
    assert [fingerprint.hex() for fingerprint in found] == [
        "01474ceb795521ab46d1d1d080ce9496a7",
        "011b7a248498aeaa9fe54e2c93434102fd",
        "0116cc8db6dfd5fd7494244ec258513238",
        "01923adebbbd7c7b8b513054ed295f7c64",
    ]


@pytest.mark.parametrize("stored", [b"", b"\1" * 16, b"\2" * 17], ids=["missing", "obsolete hash", "later version"])
def test_record_without_a_current_fingerprint_has_an_unknown_outcome(stored):
    with pytest.raises(OutcomeUnknown):
        fingerprints.require_same(fingerprints.fingerprint("batch"), stored)


def test_pinned_transaction_outcome_with_both_fingerprints_is_decoded():
    written = bytes.fromhex("950180c40166920190c40176")
    assert msgpack.decode(written, type=TxnOutcome) == TxnOutcome(1, {}, b"f", TxnApplied([]), b"v")
