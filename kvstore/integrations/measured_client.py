"""Wraps a synchronous client so that each call is timed and reported. The Locust adapter uses it.

A wrapper is an instance of a generated subclass, whose public methods call the original object. The calls that a method
makes internally stay on that object, and so are not reported. Every public method is reported unless LOCAL_METHODS
lists it, which includes methods that the client gains later.
"""

import inspect
from collections.abc import Callable, Generator, Iterator
from contextlib import closing, contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from functools import cache, wraps
from time import perf_counter
from typing import Any, cast

import kvstore
from kvstore.api.parsers.durations import duration_text
from kvstore.backends.arguments import to_seconds
from kvstore.backends.cluster.encoding.responses import receipt_of
from kvstore.backends.cluster.nodes import Nodes, Request
from kvstore.backends.cluster.transport.messages import NodeResponse

PREFIXES: dict[type, str] = {
    kvstore.Client: "",
    kvstore.Session: "",
    kvstore.Lock: "lock.",
    kvstore.Election: "election.",
    kvstore.Registration: "registration.",
    kvstore.Watch: "watch.",
    kvstore.Observer: "observer.",
    kvstore.Mirror: "mirror.",
}
"""The classes that are wrapped, and the prefix of their methods' names in a report."""
BLOCK_METHODS = {
    "lock.__enter__": "lock.acquire",
    "lock.__exit__": "lock.release",
    "election.__enter__": "election.campaign",
    "election.__exit__": "election.resign",
}
"""The operations of `with` blocks that do not call a public method."""
LOCAL_METHODS = {
    *("close", "namespace", "session", "lock", "election", "register", "lock.check", "election.check"),
    *("watch.next", "watch.close", "observer.next", "observer.close", "mirror.close", "mirror.snapshot"),
    *("mirror.get", "mirror.get_json", "mirror.setting", "mirror.copy", "mirror.keys", "mirror.items", "mirror.values"),
    *("mirror.__getitem__", "mirror.__contains__", "mirror.__iter__", "mirror.__len__"),
}
"""These methods work in memory or wait for an event. Like properties, they are reported only if they fail."""
STREAMS = ("watch", "mirror", "observer", "election.observe")
"""The operations whose names start with one of these words have no consistency level."""
STRONG_BY_DEFAULT = ("incr", "append", "patch")
"""These operations ignore the client's default level."""
POLICY_CHANGES = ("set_policy", "update_policy")
"""These operations are always strong. Their argument `consistency` is a setting of the policy."""


@dataclass
class Call:
    """The measurements of one call."""

    operation: str
    level: str | None = None
    """The consistency level. It is "none" for a stream, and "default" if neither the call nor a response names it."""
    options: tuple[str, ...] = ()
    """The `r`, `w` and `max_staleness` that the call named, such as "r=all"."""
    seconds: float = 0.0
    response_bytes: int = 0
    failure: Exception | None = None
    """The error that the call raised, or that a batch returned, unless it is a failed condition or a held lock."""

    @property
    def name(self) -> str:
        """The name of the call's row in a report, such as "weak r=all"."""
        return " ".join((self.level or "none", *self.options))


Report = Callable[[Call], None]
_CURRENT: ContextVar[Call | None] = ContextVar("kvstore_measured_call", default=None)


def measured(client: kvstore.Client, report: Report) -> kvstore.Client:
    """Return a wrapper of a client, which calls `report` at the end of each call."""
    nodes = getattr(client._async._store, "_nodes", None)  # noqa: SLF001
    if isinstance(nodes, Nodes):
        _observe_responses(nodes)
    return cast(kvstore.Client, _wrap(client, report))


def _observe_responses(nodes: Nodes) -> None:
    """Take each call's level from the nodes' receipts, because a node can apply its own default or raise the level."""
    send = nodes.send
    default_levels: dict[str, str] = {}

    async def observed_send(request: Request, timeout_s: float) -> NodeResponse:
        call = _CURRENT.get()
        if call is None:
            return await send(request, timeout_s)
        requested, receipt = request.query.get("consistency"), None
        try:
            response = await send(request, timeout_s)
            receipt = receipt_of(response.headers)
            call.response_bytes += len(response.body)
            return response
        except kvstore.KvstoreError as error:
            receipt = error.receipt
            raise
        finally:
            if receipt is not None and receipt.level:
                call.level = receipt.level
                if requested is None and receipt.level != "bounded":
                    default_levels[call.operation] = receipt.level
            elif call.level is None:
                call.level = requested or default_levels.get(call.operation, "default")

    nodes.send = observed_send  # type: ignore[method-assign]


def _wrap(target: object, report: Report) -> object:
    """Return a wrapper that shares the object's attributes, or the object itself if it makes no calls."""
    kind: type = type(target)
    if (wrapper_class := _wrapper_class(kind)) is None:
        return target
    wrapper: Any = object.__new__(wrapper_class)
    wrapper.__dict__ = target.__dict__
    wrapper.wrapped, wrapper.report = target, report
    return wrapper


@cache
def _wrapper_class(kind: type) -> type | None:
    prefix = next((PREFIXES[base] for base in kind.__mro__ if base in PREFIXES), None)
    if prefix is None:
        return None
    members: dict[str, object] = {"__slots__": ("wrapped", "report"), "__doc__": kind.__doc__}
    for name, member in inspect.getmembers(kind):
        operation = BLOCK_METHODS.get(prefix + name, prefix + name)
        if operation in LOCAL_METHODS:
            members[name] = _local_method(member, operation)
        elif name.startswith("_") and prefix + name not in BLOCK_METHODS:
            continue
        elif isinstance(member, property) and member.fget is not None:
            members[name] = property(_local_method(member.fget, operation))
        elif inspect.isfunction(member):
            members[name] = _measured_method(member, operation)
    return type(kind.__name__, (kind,), members)


def _local_method(method: Callable[..., Any], operation: str) -> Callable[..., Any]:
    @wraps(method)
    def call_method(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        try:
            return _wrap(method(self.wrapped, *args, **kwargs), self.report)
        except kvstore.KvstoreError as error:
            if _CURRENT.get() is None:  # Otherwise the error belongs to that call, as with `fence=lock`.
                self.report(Call(operation, "none", failure=error))
            raise

    return call_method


def _measured_method(method: Callable[..., Any], operation: str) -> Callable[..., Any]:
    has_level = "consistency" in inspect.signature(method).parameters and operation not in POLICY_CHANGES
    fixed_level = "none" if operation.startswith(STREAMS) else None if has_level else "strong"

    @wraps(method)
    def call_method(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        call = Call(operation, options=() if fixed_level == "none" else tuple(_named_options(kwargs)))

        def finish() -> None:
            if kwargs.get("max_staleness") is not None:
                call.level = "bounded"
            call.level = fixed_level or call.level or _requested_level(self.wrapped, operation, kwargs)
            self.report(call)

        try:
            with _measuring(call):
                result = method(self.wrapped, *args, **kwargs)
        except Exception:  # A call that is interrupted, because its greenlet is killed, is not reported.
            finish()
            raise
        if inspect.isgenerator(result):
            return _measured_items(result, call, finish)
        if operation == "batch":
            call.failure = next(filter(_is_failure, result), None)
        finish()
        return self if result is self.wrapped else _wrap(result, self.report)

    return call_method


def _named_options(kwargs: dict[str, Any]) -> Iterator[str]:
    yield from (f"{name}={kwargs[name]}" for name in ("r", "w") if kwargs.get(name) is not None)
    if (bound := kwargs.get("max_staleness")) is not None:
        with suppress(kvstore.BadRequest, TypeError):  # The call itself reports an invalid bound.
            yield f"max_staleness={duration_text(to_seconds('max_staleness', bound))}"


def _measured_items(items: Generator[Any, Any, Any], call: Call, finish: Callable[[], None]) -> Iterator[Any]:
    """Report a lazy listing once, when it ends or is dropped. The time between its items is not measured."""
    end = object()
    try:
        with closing(items):
            while True:
                with _measuring(call):
                    item = next(items, end)
                if item is end:
                    break
                yield item
    except Exception, GeneratorExit:
        finish()
        raise
    finish()


@contextmanager
def _measuring(call: Call) -> Iterator[None]:
    token, start_s = _CURRENT.set(call), perf_counter()
    try:
        yield
    except Exception as error:
        if _is_failure(error):
            call.failure = error
        raise
    finally:
        call.seconds += perf_counter() - start_s
        _CURRENT.reset(token)


def _is_failure(result: object) -> bool:
    return isinstance(result, Exception) and not isinstance(result, kvstore.ConditionFailed | kvstore.LockHeld)


def _requested_level(target: kvstore.Client | kvstore.Session, operation: str, kwargs: dict[str, Any]) -> str:
    """Return the level of a call that sent no request to a node, because it is invalid or uses a file or etcd."""
    default = None if operation in STRONG_BY_DEFAULT else target._async._consistency  # noqa: SLF001
    return str(kwargs.get("consistency") or default or "strong")
