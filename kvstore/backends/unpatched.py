"""Real threads and sockets, also where gevent's monkey patches have put greenlets and sockets of its own there."""

from __future__ import annotations

import importlib
import sys
from typing import Any


def unpatched(module: str, name: str) -> Any:
    """What the module of the standard library has by that name, or had before it was patched."""
    monkey = sys.modules.get("gevent.monkey")
    return getattr(importlib.import_module(module), name) if monkey is None else monkey.get_original(module, name)


def is_patched() -> bool:
    """Return True if gevent has patched the standard library. To import gevent alone does not do that."""
    return "gevent.monkey" in sys.modules and bool(sys.modules["gevent.monkey"].is_anything_patched())
