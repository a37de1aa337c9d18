"""The hashes and bodies of POST /v1/watch/compare, which clients and nodes of different releases exchange."""

import msgspec

from kvstore.api.bodies.comparisons import ChangedKey, CompareBody, Comparison
from kvstore.cluster.model.key_digests import bucket_digests, fingerprint_of, folded, pack

VERSION = "0379e39128400004"
FINGERPRINT = 0x4F81D7FE4B7511DB


def test_fingerprint_covers_the_key_the_version_and_the_value():
    assert fingerprint_of("é".encode(), VERSION, b"\0on") == FINGERPRINT


def test_bodies_keep_their_encoding():
    bodies = {
        b'{"digests":"T4HX/kt1EdoAAAAAAAAAAA=="}': CompareBody(pack(folded(bucket_digests([FINGERPRINT, 1]), 2))),
        b'{"ranges":[[0,2]],"fingerprints":"AAAAAAAAAAE="}': CompareBody(b"", [[0, 2]], pack([1])),
        b'{"state":"compared","ranges":[[1,2]],"changed":[{"key":"k","version":"0379e39128400004",'
        b'"value_base64":"b24="}],"outdated":"AAAAAAAAAAE="}': Comparison(
            "compared", [[1, 2]], [ChangedKey("k", VERSION, b"on")], pack([1])
        ),
    }
    for encoded, body in bodies.items():
        assert (msgspec.json.encode(body), msgspec.json.decode(encoded, type=type(body))) == (encoded, body)
