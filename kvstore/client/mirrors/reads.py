"""The reads that the asynchronous mirror, the synchronous mirror and their snapshots share."""

from abc import abstractmethod
from collections.abc import Callable, ItemsView, Iterator, Mapping, ValuesView
from math import inf
from typing import Any, NoReturn, Protocol, overload

from kvstore.client.mirrors import forks
from kvstore.client.mirrors.contents import MirroredValue
from kvstore.client.mirrors.fallbacks import INVALID, decode_setting, earlier_values, restore_earlier_values
from kvstore.client.mirrors.follower import Follower
from kvstore.client.mirrors.state import MirrorState
from kvstore.process.pickling import not_picklable
from kvstore.values import ANY_JSON
from kvstore.values.json_types import TYPE_CLASSES, is_type, require_decodable, type_and_default

_PickledValues = list[tuple[str, bytes, str, list[tuple[str, bytes]]]]


class _State(Protocol):
    values: dict[str, MirroredValue]
    readable_until_s: float
    now_s: Callable[[], float]


class _FixedState:
    def __init__(self, values: dict[str, MirroredValue]) -> None:
        self.values = values
        self.readable_until_s = inf
        self.now_s: Callable[[], float] = float


class _Lookups(Mapping[str, MirroredValue]):
    _state: _State

    def __getitem__(self, key: str) -> MirroredValue:
        return self._values()[key]

    def __contains__(self, key: object) -> bool:
        return key in self._values()

    def __len__(self) -> int:
        return len(self._values())

    def __iter__(self) -> Iterator[str]:
        return iter(self.copy())

    @overload
    def get(self, key: str) -> MirroredValue | None: ...
    @overload
    def get[Default](self, key: str, default: Default) -> MirroredValue | Default: ...
    def get(self, key: str, default: Any = None) -> Any:
        """Look up a key in memory.

        Args:
            key: The whole key, including the mirror's prefix.
            default: The result if the key does not exist.

        Returns:
            The key's `MirroredValue`, or `default`.

        Raises:
            Unavailable: The mirror may be older than `max_staleness`.
            TooLarge: The prefix has outgrown `max_bytes`.
        """
        return self._values().get(key, default)

    @overload
    def get_json[Decoded = Any](self, key: str, type: type[Decoded] = ANY_JSON) -> Decoded | None: ...
    @overload
    def get_json[Default, Decoded = Any](
        self, key: str, type: type[Decoded] = ANY_JSON, *, default: Default
    ) -> Decoded | Default: ...
    @overload
    def get_json(self, key: str, type: object) -> Any: ...
    def get_json(self, key: str, type: Any = ANY_JSON, *, default: Any = None) -> Any:
        """Look up a key, and return its value as JSON. Each version is decoded once, so do not modify the result.

        Args:
            key: The whole key, including the mirror's prefix.
            type: The type to check the data against and convert it to, such as `bool`, a dataclass or a pydantic
                model. A value that is not a type, such as `False`, is taken as the default.
            default: The result if the key does not exist.

        Returns:
            The decoded data, or `default`.

        Raises:
            ValueError: The value is not valid JSON, or does not have the type.
            KvstoreError: The read failed, as for `get()`.
        """
        state = self._state  # _values() and json() are inlined, to keep a read within a microsecond of a dict's.
        if state.now_s() > state.readable_until_s:
            self._require_readable()
        if (found := state.values.get(key)) is None:
            return default if default is not None or isinstance(type, TYPE_CLASSES) or is_type(type) else type
        try:
            return found._decoded[type]
        except KeyError, TypeError:
            pass
        return found.json(type_and_default(type)[0])

    @overload
    def setting(self, key: str, default: None) -> Any: ...
    @overload
    def setting[Default](self, key: str, default: Default) -> Default: ...
    @overload
    def setting[Default, Decoded = Any](self, key: str, default: Default, type: type[Decoded]) -> Decoded | Default: ...
    @overload
    def setting(self, key: str, default: object, type: object) -> Any: ...
    def setting(self, key: str, default: Any, type: Any = None) -> Any:
        """Look up a key as `get_json()` does, but log one warning for an invalid value instead of raising.

        Args:
            key: The whole key, including the mirror's prefix.
            default: The result if the key does not exist, or if the mirror has seen no valid value of it.
            type: The type of a valid value. By default it is the class of `default`, or any JSON if that is None. A
                type that accepts strings also accepts text without quotes.

        Returns:
            The last valid value that the mirror has seen since the key was created, or `default`. Do not modify it.

        Raises:
            TypeError: JSON cannot be decoded as this type.
            KvstoreError: The read failed, as for `get()`.
        """
        state = self._state
        if state.now_s() > state.readable_until_s:
            self._require_readable()
        if type is None:
            type = ANY_JSON if default is None else default.__class__
        if (found := state.values.get(key)) is None:
            require_decodable(type)
            return default
        try:
            decoded = found._settings[type]
        except KeyError:
            require_decodable(type)
            decoded = decode_setting(found, type)
        return default if decoded is INVALID else decoded

    def copy(self) -> dict[str, MirroredValue]:
        """Copy the mirror. Unlike `dict(mirror)`, this cannot fail if a key is deleted meanwhile.

        Returns:
            A dict that later changes do not affect.
        """
        return self._values().copy()

    def items(self) -> ItemsView[str, MirroredValue]:
        """Read all keys with their values.

        Returns:
            The items of a copy, in no particular order.
        """
        return self.copy().items()

    def values(self) -> ValuesView[MirroredValue]:
        """Read all values.

        Returns:
            The values of a copy, in no particular order.
        """
        return self.copy().values()

    def _values(self) -> dict[str, MirroredValue]:
        state = self._state
        if state.now_s() > state.readable_until_s:
            self._require_readable()
        return state.values

    def _require_readable(self) -> None:
        """Raise an error if the state is too old to be read."""


class MirrorSnapshot(_Lookups):
    """One state of a mirror, as a read-only mapping that never changes. `Mirror.snapshot()` returns it.

    Its reads never raise `KvstoreError`, and still work after the mirror has become stale or has been closed.
    """

    def __init__(self, values: dict[str, MirroredValue]) -> None:
        self._state = _FixedState(values)

    def __iter__(self) -> Iterator[str]:
        return iter(self._values())

    def __repr__(self) -> str:
        return f"<MirrorSnapshot of {len(self)} keys>"

    def __getstate__(self) -> _PickledValues:
        """Include the earlier values that setting() needs, which a copy of a single value leaves out."""
        return [(each.key, each.value, each.version, earlier_values(each)) for each in self._values().values()]

    def __setstate__(self, pickled: _PickledValues) -> None:
        self._state = _FixedState({})
        for key, value, version, earlier in pickled:
            found = self._state.values[key] = MirroredValue(key, value, version)
            restore_earlier_values(found, earlier)


class MirrorReads(_Lookups):
    """The base class of Mirror and AsyncMirror."""

    _follower: Follower
    _state: MirrorState
    _last_snapshot: tuple[dict[str, MirroredValue], object, MirrorSnapshot] | None = None

    def __repr__(self) -> str:
        return f"<{type(self).__name__} of {self._follower.settings.prefix!r}>"

    def __reduce__(self) -> NoReturn:
        raise not_picklable("a mirror", "Pass `mirror.snapshot()`, or pass the client and call mirror() there.")

    def snapshot(self) -> MirrorSnapshot:
        """Return the current state, for several reads that must agree. Calls share it until the mirror changes.

        Returns:
            A mapping that never changes. It has only whole transactions, unless the mirror has `atomic=False`.

        Raises:
            KvstoreError: The read failed, as for `get()`.
        """
        values = self._values()
        revision = self._follower.revision
        if (last := self._last_snapshot) is not None and last[0] is values and last[1] is revision:
            return last[2]
        snapshot = MirrorSnapshot(values if self._follower.settings.is_atomic else values.copy())
        if revision is not None:
            self._last_snapshot = values, revision, snapshot
        return snapshot

    @property
    def age(self) -> float:
        """The seconds by which the mirror may be behind. It has every strong write that was acknowledged longer ago.

        It is infinite from a start with `cache_file` during an outage until the mirror has caught up.
        """
        if self._state.now_s() > self._state.readable_until_s:
            self._prepare_for_read()
        return self._state.age_s

    def _require_readable(self) -> None:
        self._prepare_for_read()
        self._state.require_readable()

    def _prepare_for_read(self) -> None:
        if self._state.is_ready and not self._state.is_closed:
            self._resume()
            self._follower.prepare_for_read()
            forks.note_use()

    def _reload_wait_s(self) -> float:
        return self._state.reload_wait_s(is_running=self._follower.is_running)

    @abstractmethod
    def _resume(self) -> None:
        """Start the follower again if it was left behind in a parent process or on an event loop that has ended."""
