"""Shares one connection among the cache objects that have the same settings."""

import os
from collections.abc import Iterable, Mapping
from typing import Any

from django.conf import Settings, UserSettingsHolder, settings
from django.core.cache.backends.base import InvalidCacheBackendError

import kvstore
from kvstore.api.parsers.addresses import as_address_list
from kvstore.integrations.connection import Connection

Location = str | os.PathLike[str] | Iterable[str] | None

_connections: dict[str, Connection] = {}
"""The connections of this process, by their settings. Django creates a cache object for each thread or ASGI request,
and these objects share a client. A client reconnects by itself after a fork.
"""


def shared_connection(location: Location, options: Mapping[str, Any]) -> Connection:
    """Return this process's connection for a LOCATION and OPTIONS, and create it on first use."""
    if options.keys() & {"MAX_ENTRIES", "CULL_FREQUENCY"}:
        raise InvalidCacheBackendError(
            "Invalid OPTIONS in CACHES: kvstore does not evict entries, so remove MAX_ENTRIES and CULL_FREQUENCY."
        )
    address = as_address_list(location) if location else None
    is_project_setting = _is_in_project_settings(location)
    identity = repr((address, sorted(options.items()), is_project_setting))
    if identity not in _connections:
        try:
            # If two threads get here, the second client is dropped before it has opened a connection.
            _connections.setdefault(identity, Connection(address, options, is_project_setting=is_project_setting))
        except (TypeError, ValueError, kvstore.BadRequest) as error:
            raise InvalidCacheBackendError(f"Invalid LOCATION or OPTIONS in CACHES: {error}") from error
    return _connections[identity]


def owns_journals(location: Location, key_prefix: object, journal_dir: str | None) -> bool:
    """Return whether this is the project's only store with this KEY_PREFIX and `journal_dir`.

    Other journals of that prefix then come from its former addresses. All projects share the default directory.
    """
    if journal_dir is None:
        return False
    locations = [
        cache.get("LOCATION", "")
        for cache in _project_caches()
        if str(cache.get("KEY_PREFIX", "")) == str(key_prefix)
        and isinstance(directory := cache.get("OPTIONS", {}).get("journal_dir"), str | os.PathLike)
        and os.path.abspath(os.fsdecode(directory)) == os.path.abspath(journal_dir)
    ]
    return bool(locations) and all(each == location for each in locations)


def _is_in_project_settings(location: Location) -> bool:
    return any(cache.get("LOCATION") == location for cache in _project_caches())


def _project_caches() -> Iterable[Mapping[str, Any]]:
    """Return the caches in the project's own settings, and not those from `override_settings()` in a test."""
    if not settings.configured:
        return ()
    layer = settings._wrapped  # noqa: SLF001 - Django has no public way to look beneath an override
    while isinstance(getattr(layer, "default_settings", None), Settings | UserSettingsHolder):
        layer = layer.default_settings
    return list(layer.CACHES.values())
