"""Pins what a node stores and sends about the protocols of the members, and the tags of the previous release."""

from typing import get_args

import msgspec

from kvstore.cluster.link.frames import decode_request
from kvstore.cluster.link.handshake import HandshakeReady, decode_handshake
from kvstore.cluster.membership.topology import initial_topology
from kvstore.cluster.membership.upgrade_gate import MEMBER_PROTOCOLS, UpgradeGate
from kvstore.cluster.protocol.messages.replication import PeerRequest
from kvstore.cluster.protocol.versions import FIRST_NEW_TAG, LATEST_PROTOCOL, PREVIOUS_PROTOCOL

PREVIOUS_REQUEST_TAGS = {
    *range(1, 20),
    *range(41, 58),
    *range(60, 66),
    *range(70, 74),
    80,
    85,
    90,
    95,
    100,
    102,
    *range(110, 118),
    121,
    130,
    230,
    260,
    280,
    290,
    320,
    330,
    331,
}


def topology_of(count: int):
    return initial_topology("c", {f"n{number}": ("h", number) for number in range(count)}, {}, 3, 4)


def test_pinned_generations_are_decoded_and_written() -> None:
    topologies, written = [topology_of(3)], []
    gate = UpgradeGate(0, 23, lambda: topologies[-1], lambda _: True, b'{"0":1,"1":3,"2":2}', written.append)
    assert (MEMBER_PROTOCOLS, gate.protocols, gate.is_open) == ("member_protocols_23", {0: 23, 1: 23, 2: 22}, False)
    gate.merge({2: 3})
    assert (written[-1], gate.is_open) == (b'{"0":1,"1":3,"2":4}', False), "the member is up, and has not said so"
    gate.note_protocol(2, 23)
    topologies.append(topology_of(4))
    gate.on_new_topology()
    assert (written[-1], gate.is_open) == (b'{"0":1,"1":3,"2":5,"3":1}', True)
    gate.note_protocol(3, 22)
    assert (written[-1], gate.is_open) == (b'{"0":1,"1":3,"2":5,"3":2}', False)
    topologies.append(topology_of(3))
    gate.on_new_topology()
    assert (written[-1], gate.is_open) == (b'{"0":1,"1":3,"2":5}', True)


def test_pinned_messages_announce_the_protocols() -> None:
    assert decode_handshake(bytes.fromhex("9304c400c0")).protocol < PREVIOUS_PROTOCOL
    assert decode_handshake(bytes.fromhex("9404c400c016")) == HandshakeReady(b"", None, 22)
    heartbeat = decode_request(msgspec.msgpack.encode([10, 1, 2, 0, 1, "i", 7, 22, 0, 0, None, {1: 3}]))
    assert (heartbeat.protocol, heartbeat.protocol_generations) == (22, {}), "that table is about protocol 22"
    fields = [10, 1, 2, 0, 1, "i", 7, 23, 0, 0, None, {}, False, None, False, {1: 3}]
    assert decode_request(msgspec.msgpack.encode(fields)).protocol_generations == {1: 3}


def test_every_new_request_has_a_tag_that_keeps_it_from_the_previous_release() -> None:
    tags = {request.__struct_config__.tag for request in get_args(PeerRequest)}
    assert {tag for tag in tags if tag < FIRST_NEW_TAG} == PREVIOUS_REQUEST_TAGS
    assert LATEST_PROTOCOL > PREVIOUS_PROTOCOL or tags == PREVIOUS_REQUEST_TAGS, "a new request needs a new protocol"
