"""The fences that lock objects issue, which name the same lock in every namespace.

They compare and print like a plain Fence, whose name is relative to the client that it is passed to.
"""

from typing import Any

from kvstore.values.arguments import Fence


class _IssuedFence(Fence, frozen=True):
    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Fence):
            return NotImplemented
        return (self.lock, self.fence) == (other.lock, other.fence)

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __hash__(self) -> int:
        return hash(Fence(self.lock, self.fence))

    def __repr__(self) -> str:
        return repr(Fence(self.lock, self.fence))


class NamespacedFence(_IssuedFence, frozen=True):
    namespace: str


class AbsoluteFence(_IssuedFence, frozen=True):
    """A fence that has the full name of its lock."""

    def __reduce__(self) -> tuple[Any, ...]:
        return _AbsoluteFenceIfKnown(), (self.lock, self.fence)


class _AbsoluteFenceIfKnown:
    """Unpickles as the class AbsoluteFence, or as Fence in a worker that runs a release without namespaces."""

    __call__ = AbsoluteFence

    def __reduce__(self) -> tuple[Any, ...]:
        return getattr, (Fence, "_absolute", Fence)


Fence._absolute = AbsoluteFence  # type: ignore[attr-defined]  # noqa: SLF001


def issued_fence(namespace: str, lock: str, token: int) -> Fence:
    return NamespacedFence(lock, token, namespace) if namespace else AbsoluteFence(lock, token)
