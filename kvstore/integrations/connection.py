"""The connection of the Django and rate limit adapters to their store."""

import os
from collections.abc import Iterable, Mapping
from typing import Any
from weakref import WeakKeyDictionary

import kvstore
from kvstore.api import isolation
from kvstore.api.parsers.addresses import as_address_list, backend_kind, parse_file_address, split_addresses
from kvstore.backends.credentials import FILE_SETTINGS, VARIABLES, absolute_path
from kvstore.client.relative_paths import absolute_variables
from kvstore.client.stores import address_in


class Connection:
    """Holds the client of an adapter. Without an address, the client follows the store that the environment selects.

    A framework creates an adapter once, often on import, but the pytest fixtures give each test a new store. An adapter
    that kept its first address would write to the store of an earlier test, or to the developer's real store.
    """

    def __init__(
        self, address: str | Iterable[str] | None, options: Mapping[str, Any], *, is_project_setting: bool
    ) -> None:
        """Create the client from the arguments of `kvstore.connect()`, and raise that function's errors.

        If the address is a setting of the project and was not chosen by a test, isolated tests ignore it.
        """
        self._is_project_setting = is_project_setting
        # Sessions and rate limits need the latest value, even if the nodes default to weak consistency.
        self._options: dict[str, Any] = {"consistency": "strong", **options}
        for name in FILE_SETTINGS:
            if options.get(name) is not None:
                self._options[name] = absolute_path(os.fsdecode(options[name]))
        self._first_paths = {(name, os.environ[name]): path for name, path in absolute_variables(os.environ).items()}
        """What the variables' relative paths meant at first. A later client may be created in another directory."""
        self.store_names: WeakKeyDictionary[kvstore.Client, str] = WeakKeyDictionary()
        """A name for each client's store, on which the processes of a host agree."""
        self._own_client = None
        if address is not None:
            self._own_client = kvstore.connect(address, **self._options)
            self.store_names[self._own_client] = _store_name(address)
        self._follower = self._connect() if address is None else None

    @property
    def client(self) -> kvstore.Client:
        """The client for the next call."""
        if self._own_client is not None and not (self._is_project_setting and isolation.temporary_store()):
            return self._own_client
        follower = self._follower
        if follower is None or follower[0] != isolation.store_variables(os.environ):
            # Other threads may still use the old client. It closes itself when it is garbage collected.
            follower = self._follower = self._connect()
        return follower[1]

    def close(self) -> None:
        """Close the clients."""
        if self._own_client is not None:
            self._own_client.close()
        if self._follower is not None:
            self._follower[1].close()

    def _connect(self) -> tuple[dict[str, str], kvstore.Client]:
        """Return the variables that select the store, and a new client for it. Threads replace the two as one pair."""
        variables = isolation.store_variables(os.environ)
        options = dict(self._options)
        has_token = options.get("token") is not None or os.environ.get(VARIABLES["token"])
        for name in FILE_SETTINGS:
            if options.get(name) is None and not (name == "token_file" and has_token):
                options[name] = self._first_paths.get((VARIABLES[name], os.environ.get(VARIABLES[name], "")))
        absolute = {name: self._first_paths.get((name, value), value) for name, value in variables.items()}
        address = address_in(absolute)
        client = kvstore.connect(None if absolute == variables else address, **options)
        self.store_names[client] = _store_name(address)
        return variables, client


def _store_name(address: str | Iterable[str]) -> str:
    """Return a file's real path, or the sorted endpoints without their schemes and passwords."""
    if backend_kind(address) == "file":
        return os.path.realpath(parse_file_address(address))
    endpoints = split_addresses(",".join(as_address_list(address)))
    return ",".join(sorted({each.rpartition("://")[2].rpartition("@")[2].rstrip("/") for each in endpoints}))
