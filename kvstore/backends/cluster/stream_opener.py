"""Opens the event streams of watches, with failover. An observer of an election counts as a watch here."""

import logging
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import NamedTuple
from urllib.parse import quote

import aiohttp

from kvstore.api.failures.connection_problems import combined_problem_fields
from kvstore.api.failures.outages import READ_OUTAGES
from kvstore.api.headers.node_identity import IDENTIFY, Identity
from kvstore.api.headers.rate_limits import is_rate_limited, retry_after_s
from kvstore.api.headers.watch_progress import EARLY_HEADERS, PREFER
from kvstore.api.paths import EVENT_STREAM
from kvstore.backends.cluster.encoding.responses import error_of_fields, problem_fields_of, rejects_secret
from kvstore.backends.cluster.nodes import Nodes
from kvstore.backends.cluster.retries.retry_policy import BACKOFF
from kvstore.backends.cluster.secret_changes import on_new_secret
from kvstore.backends.cluster.transport.messages import NodeResponse
from kvstore.backends.cluster.transport.node_endpoints import reasons_by_url, url_of
from kvstore.errors import KvstoreError, NoNodeReachable, NotAllowed, ReadFailed, TooLarge
from kvstore.process.redaction import redact_message
from kvstore.scheduling import pauses, timers
from kvstore.scheduling.race import Race

SILENCE_S = 4.0
"""A stream that is silent for this long is considered broken. A node sends a heartbeat every two seconds."""
START_TIMEOUT = "2s"
"""The node's timeout for starting a watch. It is below SILENCE_S, so that a node that fails has time to report why."""
NEXT_NODE_S = 1.0
"""How long a node may take to start a stream before the next node is asked too."""
_DISCONNECTIONS = aiohttp.ClientError, ConnectionError, EOFError
log = logging.getLogger("kvstore.client")


class Stream(NamedTuple):
    endpoint: str
    response: aiohttp.ClientResponse
    secret: str


class StreamOpener:
    """Opens the streams of one watch, each at the first node that responds, and decides when to try a node again."""

    def __init__(self, nodes: Nodes, target: str, timeout_s: float, *, is_mirror: bool = False) -> None:
        self._is_mirror = is_mirror
        self._nodes = nodes
        self._credentials = nodes.connections.credentials
        self._target = target
        self.headers = {"Accept": EVENT_STREAM, IDENTIFY: "true"}
        self.clock = pauses.running_clock()
        """The watch must hold this clock until it ends."""
        self._now_s = self.clock.now_s
        self._paused_s = self.clock.paused_s
        """The clock's total of pauses when the last stream began to open."""
        self._deadline_s = self._now_s() + timeout_s
        self._next_node_s = min(NEXT_NODE_S, timeout_s / 4)
        self._has_begun = False
        self._opening_s = 0.0
        """How long the last stream took to open."""
        self._errors: dict[str, KvstoreError] = {}
        """The last error of each endpoint that has failed since the last batch."""
        self._pauses_s: dict[str, float] = {}
        self._not_before_s: dict[str, float] = {}
        self._reports: list[KvstoreError] = []
        self._accepted_by: set[str] = set()
        """The incarnations of the data directories whose nodes have accepted the access token."""

    async def open(self, last_id: str) -> Stream | None:
        """Return a stream that continues after this event id, or None if the nodes that may be tried now all fail."""
        headers = self.headers | ({"Last-Event-ID": quote(last_id)} if last_id else {})
        if self._is_mirror:
            headers[PREFER] = EARLY_HEADERS
        # A watch that has begun reports its failures, so its attempts must end even if its timeout is long.
        until_s = self._now_s() + max(SILENCE_S, 2 * self._opening_s) if self._has_begun else self._deadline_s
        opened: list[aiohttp.ClientResponse] = []
        self._paused_s = self.clock.paused_s

        async def request(endpoint: str, connect_s: float) -> aiohttp.ClientResponse | None:
            if not await self._nodes.addresses.is_one_node(endpoint, connect_s):
                return None
            if self._nodes.follower is not None:
                await self._nodes.follower.verify(endpoint, connect_s)
            known = self._known_incarnations()  # A node delays its rejections, so a restore can overtake one.
            with as_read_failure():
                opening = self._nodes.stream(endpoint, self._target, headers, SILENCE_S, connect_s)
                opened.append(response := await opening.__aenter__())
                await self._require_accepted(response, endpoint, known)
            _stop_read_timeout(response)
            return response

        async def attempt(endpoint: str) -> Stream | None:
            began_s = self._now_s()
            connect_s = max(until_s - began_s, self._next_node_s)
            secret = self._credentials.current_secret()
            try:
                if (response := await pauses.repeat_if_paused(partial(request, endpoint, connect_s))) is None:
                    return None
            except KvstoreError as error:
                if rejects_secret(error) and self._credentials.current_secret() != secret:
                    return await attempt(endpoint)
                self._note_failure(endpoint, error)
                return None
            self._opening_s = self._now_s() - began_s
            return Stream(endpoint, response, secret)

        race = Race(attempt, self._next_node_s, on_overtaken=self._note_overtaken)
        stream = None
        try:
            stream = await race.run(lambda: self._delays_s(may_retry=self._now_s() < until_s))
        finally:
            for response in opened:
                if stream is None or response is not stream.response:
                    response.close()
        return stream

    def _known_incarnations(self) -> set[str | None]:
        """Return the incarnations of the cluster that has accepted the token, or none if it has not named any."""
        follower = self._nodes.follower
        members = follower.known.members.values() if follower and self._accepted_by else ()
        return {*self._accepted_by, *(member.incarnation for member in members)}

    async def _require_accepted(self, response: aiohttp.ClientResponse, endpoint: str, known: set[str | None]) -> None:
        """Raise the error in a response. A node with a new data directory rejects all tokens until it is restored."""
        identity = Identity.from_headers(response.headers)
        try:
            await _require_event_stream(response, endpoint)
        except NotAllowed as error:
            is_new = identity is not None and bool(known) and identity.incarnation not in known
            if self._has_begun and not self._is_mirror and rejects_secret(error) and is_new:
                detail = f"the node has a new data directory, and may be waiting for a restore. It said: {error.detail}"
                raise ReadFailed(detail) from error
            raise
        if identity is not None:
            self._accepted_by.add(identity.incarnation)

    def _note_overtaken(self, endpoint: str) -> None:
        if self.clock.paused_s == self._paused_s:
            self._nodes.note_unavailable(endpoint)

    @contextmanager
    def reading(self, stream: Stream) -> Iterator[None]:
        """Catch and record the error that ends a stream.

        A stream that can resume is also ended when the token file gets a new secret, which is not a failure. Nor is
        the end of a stream during a pause, because nodes and proxies disconnect a client that does not read.
        """
        end = partial(stream.response.content.set_exception, ReadFailed("the access token has a new secret"))
        url = url_of(stream.endpoint)
        try:
            with nullcontext() if self._is_mirror else on_new_secret(self._nodes, stream.secret, end, url):
                yield
        except KvstoreError as error:
            was_paused = self.clock.has_just_resumed and self.clock.paused_s > self._paused_s + NEXT_NODE_S
            if self._has_begun and was_paused and isinstance(error.__cause__, _DISCONNECTIONS):
                if self._is_mirror:  # Its stream cannot resume.
                    self._reports.append(ReadFailed("the connection was closed while this process was paused or busy"))
            elif self._is_mirror or not self._has_begun or self._credentials.current_secret() == stream.secret:
                self._note_failure(stream.endpoint, error)

    async def pause(self) -> None:
        """Wait until some node may be tried again. Raise the error that ends a watch which has not begun."""
        errors = self._errors
        pause_s = min(self._delays_s().values())
        is_permanent = not any(
            isinstance(error, READ_OUTAGES) and "is_lasting" not in error.fields for error in errors.values()
        )
        if not self._has_begun and (is_permanent or self._now_s() + max(pause_s, 0) > self._deadline_s):
            tried = "; ".join(f"{url}: {reason}" for url, reason in reasons_by_url(errors).items())
            node_errors = (error for error in errors.values() if error.status is not None)
            detail = f"Cannot connect to any node ({tried}). The watch was not started."
            unreachable = NoNodeReachable(detail, **combined_problem_fields(errors.values()))
            raise _rate_limit_among(errors) or next(node_errors, unreachable)
        await timers.sleep(pause_s)

    def note_batch(self) -> None:
        self._has_begun = True
        self._errors.clear()
        self._pauses_s.clear()

    def _note_failure(self, endpoint: str, error: KvstoreError) -> None:
        """Record when the endpoint may be tried again. Raise the error if it denies the watch."""
        if isinstance(error, NotAllowed) or (self._is_mirror and isinstance(error, TooLarge)):
            raise error
        self._errors[endpoint] = error
        log.info("watch failed at %s, trying the next endpoint: %s", url_of(endpoint), redact_message(error))
        if self._has_begun:
            report = ReadFailed(f"{url_of(endpoint)}: {error}")
            if isinstance(error.__cause__, NotAllowed):  # A copy does not wait for a restore.
                report.__cause__ = error.__cause__
            self._reports.append(_rate_limit_among(self._errors) or report)
        backoff_s = self._pauses_s.get(endpoint, BACKOFF.first_s)
        self._pauses_s[endpoint] = BACKOFF.next_delay_s(backoff_s)
        pause_s = BACKOFF.with_jitter(backoff_s, self._nodes.random.uniform)
        if is_rate_limited(error):
            pause_s = max(pause_s, retry_after_s(error))
        else:
            self._nodes.note_unavailable(endpoint)
            self._nodes.addresses.note_failure(endpoint)
        self._not_before_s[endpoint] = self._now_s() + pause_s

    def take_reports(self) -> list[KvstoreError]:
        """Return an error for each failed attempt since the last call, if the watch has begun."""
        reports, self._reports = self._reports, []
        return reports

    def _delays_s(self, may_retry: bool = True) -> dict[str, float]:
        now_s = self._now_s()
        first = self._nodes.endpoint_for_mirrors() if self._is_mirror else None
        return {
            endpoint: self._not_before_s.get(endpoint, now_s) - now_s
            for endpoint in self._nodes.endpoints_in_order(None, first=first)
            if may_retry or endpoint not in self._errors
        }


def _rate_limit_among(errors: dict[str, KvstoreError]) -> KvstoreError | None:
    """Return the rate limit that ends first. It explains more than other errors, because its node is running."""
    return min(filter(is_rate_limited, errors.values()), key=retry_after_s, default=None)


async def _require_event_stream(response: aiohttp.ClientResponse, endpoint: str) -> None:
    if response.status >= 400:
        failure = NodeResponse(response.status, response.headers, await response.read(), endpoint)
        raise error_of_fields(failure.status, problem_fields_of(failure), failure.headers, True)
    if response.content_type != EVENT_STREAM:
        raise ReadFailed("the server is not a kvstore node", is_lasting=True)


def _stop_read_timeout(response: aiohttp.ClientResponse) -> None:
    """Leave the detection of silence to receive(), because aiohttp's timeout also counts the pauses of this process."""
    if response.connection is not None and (protocol := response.connection.protocol) is not None:
        protocol.read_timeout = None
        protocol.start_timeout()


async def receive(read: Callable[[], Awaitable[bytes]]) -> bytes:
    """Read from an open stream. Raise TimeoutError if the node is silent, and EOFError at the end of the stream."""
    async with pauses.running_clock().timeout(SILENCE_S):
        if data := await read():
            return data
    raise EOFError("the node closed the event stream")


@contextmanager
def as_read_failure() -> Iterator[None]:
    try:
        yield
    except TimeoutError as error:
        raise ReadFailed(f"timeout: the node sent nothing for {SILENCE_S:g} s") from error
    except (aiohttp.ClientError, OSError, EOFError, ValueError, KeyError) as error:
        raise ReadFailed(str(error) or type(error).__name__) from error
