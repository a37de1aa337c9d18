"""A pinned policy table with the consistency settings, which release 0.7.0 has added."""

from kvstore.cluster.model.policies import Policy, PolicyTable

POLICIES_WITH_CONSISTENCY = bytes.fromhex(
    "84a962795f70726566697881c402612f89ad6b6565705f76657273696f6e7300ab6b6565705f666f725f6d7300af76616c75655f62797465"
    "735f6d617809a86b6579735f6d617800a962797465735f6d617800ab636f6e73697374656e6379a47765616ba17202a177a671756f72756d"
    "ab7772697465735f6e656564a3616c6caa6368616e6765645f6d7380a873696e63655f6d7380a5656e64656490"
)


def test_pinned_consistency_settings_are_decoded_and_encoded() -> None:
    table = PolicyTable({b"a/": Policy(value_bytes_max=9, consistency="weak", r=2, w="quorum", writes_need="all")})
    assert (PolicyTable.decode(POLICIES_WITH_CONSISTENCY), table.encode()) == (table, POLICIES_WITH_CONSISTENCY)
