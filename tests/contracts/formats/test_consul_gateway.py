"""Pins the keys and content types in which the Consul gateway stores locks and sessions. Do not change the samples."""

import json

import kvstore
from tests.support.consul_gateway import GatewayProcess

SESSION = "0b9c1f0e-5d55-4c1a-8a43-7f2fc1bd9f2c"
SESSION_JSON = (
    '{"id":"0b9c1f0e-5d55-4c1a-8a43-7f2fc1bd9f2c","name":"web","node":"host-1","behavior":"release",'
    '"lock_delay_ns":60000000000,"ttl":"1h","ttl_s":3600.0,"create_index":1798309956613627}'
)
CONTENT_TYPE = (
    "application/octet-stream; consul-flags=7; consul-lock-index=3; consul-create-index=2626; "
    "consul-session=0b9c1f0e-5d55-4c1a-8a43-7f2fc1bd9f2c; consul-behavior=release"
)
DIGEST = "ef72323efeccb038636da4e0d07a1f73"
"""The digest of the key app/leader."""


def test_the_gateway_reads_and_writes_the_pinned_format(tmp_path):
    with kvstore.open(tmp_path / "store.db") as db:
        db.put("app/leader", "me", content_type=CONTENT_TYPE)
        db.put(f"_consul/sessions/{SESSION}", SESSION_JSON, ttl="2h")
        db.put(f"_consul/session-delays/{SESSION}", "60.0", ttl="3h")
        db.put(f"_consul/held/{SESSION}/{DIGEST}", "app/leader")
        with GatewayProcess([f"file:{tmp_path}/store.db"]) as gateway:
            entry = gateway.entry("app/leader")
            assert [entry[name] for name in ("Flags", "LockIndex", "CreateIndex", "Session")] == [7, 3, 2626, SESSION]
            session = gateway.get(f"session/info/{SESSION}").json()[0]
            assert [session[name] for name in ("Name", "Node", "TTL", "LockDelay")] == ["web", "host-1", "1h", 6e10]

            assert gateway.put(f"kv/app/leader?acquire={SESSION}&flags=7", b"still me") is True
            assert db.get("app/leader").content_type == CONTENT_TYPE
            assert db.get_json(f"_consul/sessions/{gateway.new_session()}").keys() == json.loads(SESSION_JSON).keys()
            gateway.put(f"session/destroy/{SESSION}")
            assert db.count("_consul/held/") == 0
            assert db.get(f"_consul/lock-delays/{DIGEST}").text == "app/leader"
