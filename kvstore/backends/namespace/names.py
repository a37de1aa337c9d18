"""Converts between the relative names that the user of a namespace sees and the full names in the store.

The name that equals the prefix lies outside the namespace, because its relative name would be empty.
"""

import copy
from hashlib import sha256
from types import TracebackType
from typing import Any

from msgspec.structs import replace

from kvstore import values
from kvstore.api.paths import is_generated_key
from kvstore.api.rules import validation
from kvstore.backends.store import CallOptions
from kvstore.cluster.model.keys import KEY_BYTES_MAX
from kvstore.errors import BadFence, KvstoreError
from kvstore.values.fences import AbsoluteFence

PREFIX_BYTES_MAX = KEY_BYTES_MAX - 1
"""A longer prefix would leave no room for a key."""


class Names:
    def __init__(self, prefix: str) -> None:
        self.prefix = validation.text("namespace", prefix.encode(), PREFIX_BYTES_MAX).decode()

    def contains(self, full_name: str) -> bool:
        return full_name.startswith(self.prefix) and full_name != self.prefix

    def full_key(self, key: str) -> str:
        """Add the prefix. The backend validates the result, but could not tell that the key was empty."""
        if not key:
            validation.key(b"")
        return self.prefix + key

    def full_lock_name(self, name: str) -> str:
        if not name:
            validation.lock_name(b"")
        return self.prefix + name

    def full_step[Step: values.TxnStep | values.Compare](self, step: Step) -> Step:
        fields: dict[str, Any] = {"key": self.full_key(step.key)}
        if (fence := getattr(step, "fence", None)) is not None:
            fields["fence"] = self._full_fence(fence)
        return replace(step, **fields)

    def _full_fence(self, fence: values.Fence) -> values.Fence:
        name = fence.lock if isinstance(fence, AbsoluteFence) else self.prefix + fence.lock
        if not self.contains(name):
            raise BadFence(
                f"Invalid fencing token: the lock {fence.lock!r} is outside the namespace {self.prefix!r}. Nothing was "
                "sent. Use a client that reaches both the lock and the key."
            )
        return values.Fence(name, fence.fence)

    def full_options(self, options: CallOptions) -> CallOptions:
        if options.idempotency_key is None:
            return options
        return replace(options, idempotency_key=self._full_idempotency_key(options.idempotency_key))

    def _full_idempotency_key(self, key: str) -> str:
        """Return a key that no other namespace uses. One that the backend has generated must return to it unchanged."""
        return key if is_generated_key(key) else sha256(f"\0{self.prefix}\0{key}".encode()).hexdigest()

    def relative(self, full_name: str) -> str:
        """Remove the prefix. A shorter prefix, such as that of a quota, covers the whole namespace and becomes ""."""
        return full_name[len(self.prefix) :]

    def relative_result[T](self, result: T, field: str = "key") -> T:
        """Return a result with a relative name in this field. None and numbers are returned as they are."""
        struct: Any = result
        if result is not None and not isinstance(result, int):
            result = replace(struct, **{field: self.relative(getattr(struct, field))})
        return result

    def relative_error(self, error: KvstoreError, idempotency_key: str | None = None) -> KvstoreError:
        """Return the error with the caller's names in its fields. Other calls may share the original error."""
        names = {field: error.fields.get(field) for field in ("key", "prefix", "name", "policy")}
        changed = {field: self.relative(name) for field, name in names.items() if isinstance(name, str)}
        detail = error.detail
        if idempotency_key is not None:
            detail = detail.replace(sent := self._full_idempotency_key(idempotency_key), idempotency_key)
            if error.fields.get("idempotency_key") == sent:
                changed["idempotency_key"] = idempotency_key
        if error.code == "bad-key":
            detail += f" The prefix of the namespace, {self.prefix!r:.80}, counts towards the maximum length."
        if not changed and detail == error.detail:
            return error
        relative = copy.copy(error)
        relative.fields = {**error.fields, **changed}
        relative.detail, relative.args = detail, (detail,)
        return relative


class RelativeErrors:
    """A context manager that applies Names.relative_error() to the error of its block."""

    def __init__(self, names: Names, idempotency_key: str | None = None) -> None:
        self._names = names
        self._idempotency_key = idempotency_key

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, trace: TracebackType | None) -> None:
        if isinstance(error, KvstoreError):
            relative = self._names.relative_error(error, self._idempotency_key)
            if relative is not error:
                raise relative.with_traceback(trace) from error.__cause__
