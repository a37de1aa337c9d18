"""The pinned value of the key `__kvstore/policies` in etcd."""

from kvstore.backends.engines import layout
from kvstore.backends.engines.engine import Cell
from kvstore.backends.engines.policies import decode_table, encode_table
from kvstore.cluster.model.policies import Policy, PolicyTable

STORED = b'{"carts/":{"consistency":"weak","r":2,"w":"quorum"},"stock/":{"writes_need":"strong"}}'
TABLE = PolicyTable({b"carts/": Policy(consistency="weak", r=2, w="quorum"), b"stock/": Policy(writes_need="strong")})


def test_policies_keep_their_key_and_their_bytes() -> None:
    assert layout.POLICIES == b"__kvstore/policies"
    assert encode_table(TABLE) == STORED
    assert decode_table(Cell(layout.POLICIES, STORED, 1, 0)) == TABLE
