"""Recognises the keys that belong to the sessions of a Consul gateway, which a rollback must not hand back.

kvstore/tools/consul/store defines these formats.
"""

import re
from hashlib import sha256

_SESSION_ID = "[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{4}([0-9a-f]{8})"
_HOLDER = f"; consul-session={_SESSION_ID}; consul-behavior=(?:release|delete)$"
_STATE_KEY = f"(?s)(.*)(?:sessions|session-delays|held)/{_SESSION_ID}(?:/[0-9a-f]{{32}})?".encode()


def is_held(content_type: str) -> bool:
    """Return True if a session holds the value. The gateway removes the holder when the session ends."""
    return re.search(_HOLDER, content_type) is not None


def ends_with_session(content_type: str) -> bool:
    """Return True if the value is deleted, instead of released, when the session that holds it ends."""
    return is_held(content_type) and content_type.endswith("=delete")


def without_holder(content_type: str) -> str:
    return re.sub(_HOLDER, "", content_type)


def is_session_state(key: bytes) -> bool:
    """Return True for the keys in which a gateway stores a session. Its id ends with a hash of their prefix."""
    found = re.fullmatch(_STATE_KEY, key)
    return found is not None and sha256(found[1]).hexdigest().startswith(found[2].decode())
