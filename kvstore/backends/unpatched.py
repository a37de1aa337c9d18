"""Gives access to real threads and sockets, even if gevent has monkey-patched the standard library."""

from __future__ import annotations

import importlib
import sys
from typing import Any


def unpatched(module: str, name: str) -> Any:
    """Return an attribute of a standard library module, as it was before any monkey-patching by gevent."""
    monkey = sys.modules.get("gevent.monkey")
    return getattr(importlib.import_module(module), name) if monkey is None else monkey.get_original(module, name)


def is_patched() -> bool:
    """Return True if gevent has monkey-patched the standard library. Importing gevent alone does not."""
    return "gevent.monkey" in sys.modules and bool(sys.modules["gevent.monkey"].is_anything_patched())
