"""A valid node configuration, and a helper for tests that make it invalid."""

from pathlib import Path

import pytest

from kvstore.server.config.node_config import ConfigError, load_config

VALID_FLAGS: dict[str, str | None] = {
    "name": "n1",
    "data": "/var/lib/kvstore",
    "http": "127.0.0.1:7001",
    "peer": "127.0.0.1:7101",
    "members": "n1=127.0.0.1:7101,n2=127.0.0.1:7102,n3=127.0.0.1:7103",
}
"""The flags of a minimal valid configuration."""


def config_errors(
    environ: dict[str, str] | None = None, toml: Path | None = None, **flags: str | None
) -> tuple[str, ...]:
    """Load `VALID_FLAGS` with the given overrides, expect the load to fail, and return the error messages."""
    with pytest.raises(ConfigError) as caught:
        load_config(VALID_FLAGS | flags, environ or {}, toml)
    assert str(caught.value) == "\n".join(caught.value.problems)
    return caught.value.problems
