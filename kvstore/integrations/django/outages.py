"""The circuit breaker behind the cache option `ignore_outages`.

After one call has met an outage, later calls fail at once. A task on the client's background thread probes the store
until it works again, so no request has to. The breaker has no lock, which a fork could leave held.
"""

import logging
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import suppress
from itertools import islice
from typing import Literal, NamedTuple
from weakref import WeakKeyDictionary

import kvstore
from kvstore.api.failures.connection_problems import CERTIFICATE, connection_problem
from kvstore.api.failures.outages import OUTAGES
from kvstore.api.headers.rate_limits import is_rate_limited
from kvstore.integrations.connection import Connection
from kvstore.integrations.django.entries import DIGEST_MARK
from kvstore.process.forks import Process, this_process
from kvstore.process.redaction import redact_message
from kvstore.process.unpatched import monotonic
from kvstore.scheduling import timers
from kvstore.scheduling.threads import is_uwsgi_master
from kvstore.values import Consistency

CallKind = Literal["reads", "writes", "atomic updates", "deletes"]

PROBE_PAUSE_S = 0.5
"""The pause between two probes, each of which retries until the client's timeout."""
PROBE_KEY = f"{DIGEST_MARK}probe"
"""The key that a probe writes, because reads still work on a full disk. No entry can have this name."""
PROBE_TTL_S = 2.0
"""etcd has no shorter lease by default."""
PROBED_KEYS_MAX = 20
"""A probe also reads this many keys of the failed call, because an outage may affect only some partitions."""
UNPROBED_S_MAX = 5.0
"""How long a process believes in an outage that it is not probing, such as one from before a fork."""
QUORUM_WAIT_S = 0.3
"""How long a weak cache tries a conditional write that it can do without, before it assumes that there is no quorum."""
QUORUM_RECHECK_S = 5.0
"""How long a weak cache then does without such writes."""
REMINDER_S = 60.0
"""The interval between the warnings about one outage."""

log = logging.getLogger(__package__)


def is_outage(error: kvstore.KvstoreError) -> bool:
    """Return False if the fault lies with the request, the entry or the site's credentials."""
    if isinstance(error, kvstore.OutcomeUnknown) and isinstance(error.__cause__, kvstore.KvstoreError):
        return is_outage(error.__cause__)
    if is_rate_limited(error) or connection_problem(error) == CERTIFICATE or error.code == "damaged":
        return False
    return isinstance(error, OUTAGES) or error.code == "status-404"  # A proxy without backends may send 404.


class Request(NamedTuple):
    """What the breaker knows about a call."""

    client: kvstore.Client
    prefix: str
    stored_keys: Iterable[str]
    kind: CallKind
    needs_quorum: bool


class CircuitBreaker:
    def __init__(self) -> None:
        self._outages: dict[kvstore.Client, _Outage] = {}
        """A connection gets another client when its address changes, and the old outage then says nothing."""

    def call[T](self, call: Callable[[], T], request: Request) -> T:
        """Make a call. Raise Unavailable instead if the store counts as down."""
        outage = self._current_outage(request.client)
        if outage is not None and (request.needs_quorum or not outage.allows_weak_calls):
            outage.note_failed_call(request.kind)
            raise kvstore.Unavailable(
                "Cache unavailable: the store is down, so the call was not sent and nothing was changed or deleted. "
                f"The last error was: {outage.reason}"
            )
        try:
            return call()
        except kvstore.KvstoreError as error:
            if is_outage(error):
                self._note_failure(request, error)
            raise

    def _current_outage(self, client: kvstore.Client) -> _Outage | None:
        if (outage := self._outages.get(client)) is not None and outage.is_over:
            self._outages.pop(client, None)
            return None
        return outage

    def _note_failure(self, request: Request, error: kvstore.KvstoreError) -> None:
        new = _Outage(request, str(error))
        outage = self._current_outage(request.client) or self._outages.setdefault(request.client, new)
        if outage is new:
            log.warning(
                "Cache unavailable: until the store is back, reads are misses, deletes fail, and writes are skipped. "
                "The error was: %s",
                redact_message(outage.reason),
            )
            for client in self._outages.copy().keys() - {request.client}:
                with suppress(KeyError):
                    self._outages.pop(client).has_ended = True
        outage.allows_weak_calls &= request.needs_quorum
        outage.note_failed_call(request.kind)


class _Outage:
    def __init__(self, request: Request, reason: str) -> None:
        self._client = request.client
        self._probe_key = request.prefix + PROBE_KEY
        self._failed_keys = list(islice(request.stored_keys, PROBED_KEYS_MAX))
        self.reason = reason
        self.allows_weak_calls = False
        self.has_ended = False
        self._began_s = self._seen_s = monotonic()
        self._failed_calls: dict[Process, Counter[str]] = {}
        """The counts of each process that probes the store."""

    @property
    def is_over(self) -> bool:
        is_probed = this_process() in self._failed_calls
        return self.has_ended or (not is_probed and monotonic() > self._seen_s + UNPROBED_S_MAX)

    def note_failed_call(self, kind: CallKind) -> None:
        """Count the call, and start probing if it is the first one in this process."""
        if is_uwsgi_master():  # It may fork at any time, and no thread may be running then.
            return
        self._seen_s = monotonic()
        counts = self._failed_calls.setdefault(this_process(), new := Counter[str]())
        counts[kind] += 1
        if counts is new:
            try:
                self._client._background.start(self._probe_until_recovery)  # noqa: SLF001
            except RuntimeError:  # The client is closed, or the process cannot start a thread.
                self.has_ended = True

    async def _probe_until_recovery(self) -> None:
        warned_s = monotonic()
        try:
            while not self.has_ended:
                if not self.allows_weak_calls:
                    self.allows_weak_calls = await self._probe(None)
                await timers.sleep(PROBE_PAUSE_S)
                if self.allows_weak_calls and await self._probe("strong"):
                    log.warning("Cache available again %s.", self._summary())
                    return
                if monotonic() >= warned_s + REMINDER_S:
                    warned_s = monotonic()
                    log.warning(
                        "Cache still unavailable %s. The last error was: %s",
                        self._summary(),
                        redact_message(self.reason),
                    )
        finally:
            self.has_ended = True

    async def _probe(self, level: Consistency | None) -> bool:
        """Return whether the store responds at a consistency level, or at the cache's own. A rejection counts."""
        client = self._client._async  # noqa: SLF001
        try:
            for key in self._failed_keys:
                await client.exists(key, consistency=level)
            await client.put(self._probe_key, b"", ttl=PROBE_TTL_S, consistency=level)
        except kvstore.KvstoreError as error:
            self.reason, self._seen_s = str(error), monotonic()
            return not is_outage(error)
        return True

    def _summary(self) -> str:
        counts = ", ".join(f"{kind}: {count:,}" for kind, count in sorted(self._failed_calls[this_process()].items()))
        return f"after {monotonic() - self._began_s:.0f} s (failed {counts})"


_breakers: WeakKeyDictionary[Connection, CircuitBreaker] = WeakKeyDictionary()


def breaker_of(connection: Connection) -> CircuitBreaker:
    """Return the breaker that all cache objects with this connection share."""
    return _breakers.setdefault(connection, CircuitBreaker())
