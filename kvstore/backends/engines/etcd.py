"""The engine for etcd 3.4 and later, which talks to etcd's JSON gateway over HTTP."""

import asyncio
import io
import math
import os
import secrets
from collections.abc import AsyncGenerator, Coroutine, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, contextmanager, suppress
from typing import TYPE_CHECKING, Any

import aiohttp
import msgspec

from kvstore import errors
from kvstore.api.failures.connection_problems import PROTOCOL, combined_problem_fields
from kvstore.api.parsers import addresses
from kvstore.backends.cluster.transport.connection_errors import IF_NO_TLS
from kvstore.backends.cluster.transport.connections import Connections
from kvstore.backends.cluster.transport.node_endpoints import reasons_by_url, url_of
from kvstore.backends.engines import etcd_gateway as gateway
from kvstore.backends.engines.address import Address
from kvstore.backends.engines.engine import Cell, Change, Compacted, Found, FullEngine, Lease, RangeSummary, Write
from kvstore.backends.engines.etcd_gateway import LeaseEnded, LoginEnded, MessageTooLarge, decode_cell
from kvstore.backends.engines.server_clock import corrected_offset_ms, wall_ms
from kvstore.backends.tls_errors import NO_TLS
from kvstore.cluster.model.keys import common_prefix_length
from kvstore.process.unpatched import monotonic
from kvstore.scheduling import pauses, tasks, timers
from kvstore.scheduling.race import Race

PORT = 2379
"""etcd's default client port."""
HEAD_START_S = 0.05
"""The delay between probes of successive members when choosing a member, so that earlier members are preferred."""
PROBE_TIMEOUT_S = 5.0
"""The timeout of the request that checks whether a member is up."""
WATCH_IDLE_S = 1.0
"""The time that a watch stream may be silent before its member is probed. A near member gets as long to respond."""
WALK_KEYS_MAX = 4_000
"""If an etcd range request matches more keys than this, the scan requests a smaller key range next.

etcd counts every key in the range, whatever the limit. Counting this many costs about as much as one more request.
"""
SCANS_MAX = 1_024
"""The number of unfinished listings for which the client remembers how small a key range to request from etcd."""


_ADVICE = {
    IF_NO_TLS: "if etcd does not use TLS, use the scheme etcd+http://",
    NO_TLS: "the server does not use TLS; use the scheme etcd+http://, or start etcd with --cert-file",
    "--tls-client-ca": "--trusted-ca-file",
}
"""Replaces advice about kvstore nodes in a connection error with the equivalent advice for etcd."""


class Etcd:
    """The Engine implementation for etcd. It sends all requests to one member, and fails over when that member fails.

    The protocols in engine.py document each method in full.
    """

    reports_previous_values = True
    writes_max = 128
    bytes_max = 1 << 20

    def __init__(self, address: Address) -> None:
        self._address = address
        scheme = "https" if address.has_tls else "http"
        self._urls = [f"{scheme}://{addresses.HostPort(host, port or PORT)}" for host, port in address.members]
        self._members = list(self._urls)
        """An endpoint for each address of the URLs. Requests go to the first."""
        self._probe_s = 0.0
        """How long the probe took that chose the current member."""
        self._is_chosen = False
        self._choosing = asyncio.Lock()
        self._token: str | None = None
        self.replicas = 0
        self.outages = 0
        self.clock_offset_ms = 0
        self.cluster_id = ""
        self._revision = 0
        self._scan_depths: dict[bytes, tuple[int, int]] = {}
        self._http = Connections(self._urls, address.credentials)
        self._http.open()

    async def ready(self) -> None:
        """Choose a member that responds, log in, and count the voting members, unless these steps are already done."""
        async with self._choosing:
            if not self._is_chosen:
                await self._choose_member()
            if self._token is None:
                self._token = await self._log_in()
            if not self.replicas:
                self.replicas = await self._count_voters()

    async def _count_voters(self) -> int:
        """Return the number of voting members of the etcd cluster.

        The number is only reported to the caller as the replica count, so the number of hosts in the address is an
        acceptable fallback.
        """
        try:
            listed = await self._call("cluster/member/list", {}, needs_leader=False)
        except errors.NotAllowed:  # etcd 3.4.42, 3.5.28 and 3.6.9 list their members only to root.
            return len(set(self._urls))
        return sum(not member.get("isLearner") for member in listed["members"])

    async def permissions(self) -> tuple[str, Sequence[tuple[bytes, bytes]]] | None:
        """Read the permissions of the user's roles, which etcd shows to every holder of a role."""
        user, _ = self._user_and_password()
        if not user:
            return None
        roles = (await self._call("auth/user/get", {"name": user})).get("roles", ()) if self._token else None
        if roles is None or "root" in roles:  # Without a token, authentication is disabled.
            return user, [gateway.ALL_KEYS]
        found = [await self._call("auth/role/get", {"role": role}) for role in roles]
        return user, [each for role in found for each in gateway.readable_ranges(role)]

    async def close(self) -> None:
        """Close the HTTP connections to all members."""
        await self._http.close()

    # -- keys ------------------------------------------------------------------------------------------------------

    async def read(self, keys: Sequence[bytes], *, is_strong: bool = True, at: int = 0) -> Found:
        """Read keys in as many etcd transactions as necessary. Later transactions read at the revision of the first."""
        cells: list[Cell] = []
        start = 0
        chunk_size = self.writes_max
        while chunk := keys[start : start + chunk_size]:
            options = {"serializable": not is_strong, "revision": at}
            ranges = [{"request_range": {"key": key, **options}} for key in chunk]
            try:
                response = await self._call("kv/txn", {"success": ranges}, needs_leader=is_strong)
            except errors.DiskFull:  # When etcd is out of space, it rejects even read-only transactions.
                return await self._read_one_by_one(keys, is_strong, at)
            except errors.TooLarge:  # The response is too large for the gateway, or --max-txn-ops is lower than usual.
                if not (chunk_size := len(chunk) // 2):
                    raise
                continue
            cells += [decode_cell(kv) for item in response["responses"] for kv in item["response_range"].get("kvs", ())]
            at = at or gateway.response_revision(response)
            start += len(chunk)
        return Found(cells, at)

    async def _read_one_by_one(self, keys: Sequence[bytes], is_strong: bool, at: int) -> Found:
        cells: list[Cell] = []
        for key in keys:
            found = await self.scan(key, key + b"\0", 1, is_strong=is_strong, at=at)
            cells += found.cells
            at = found.revision
        return Found(cells, at)

    async def scan(
        self, first: bytes, end: bytes, limit: int, *, is_strong: bool = True, at: int = 0, with_values: bool = True
    ) -> Found:
        """Read a range of keys, and narrow the range that is sent to etcd when it contains many keys.

        etcd walks the whole range to count its keys, whatever the limit, which would make a long listing take quadratic
        time. Later pages of a listing therefore request only the keys that share a prefix with the start key, `first`.
        That prefix gets longer while too many keys match, and shorter when the matching keys run out.
        """
        # The entry is not removed, because a retry or a concurrent listing may need it too.
        depth, stride = self._scan_depths.get(first, (0, 1))
        shared = first[:depth].rstrip(b"\xff")
        stop = min(end, shared[:-1] + bytes([shared[-1] + 1])) if shared else end
        options = {"serializable": not is_strong, "revision": at, "keys_only": not with_values}
        response = await self._range({"key": first, "range_end": stop, **options}, limit, is_strong)
        cells = [*map(decode_cell, response.get("kvs", ()))]
        revision = at or gateway.response_revision(response)
        if response.get("more"):
            following = cells[-1].key + b"\0"
            stride = 1
            if int(response["count"]) > WALK_KEYS_MAX:
                common = following[: common_prefix_length(cells[0].key, following)]
                depth = max(depth + 1, (depth + len(common)) // 2)
        elif stop == end:
            return Found(cells, revision)
        else:
            following = stop
            depth = max(0, depth - stride)
            stride = 1 if cells else 2 * stride
        self._scan_depths[following] = depth, stride
        if cells:  # If these cells fill the caller's page, the next page starts just after the last key.
            self._scan_depths[cells[-1].key + b"\0"] = depth, stride
        while len(self._scan_depths) > SCANS_MAX:
            del self._scan_depths[next(iter(self._scan_depths))]
        return Found(cells, revision, following)

    async def summarize(self, first: bytes, end: bytes, *, at: int, known: int) -> RangeSummary:
        """Count the keys of a range, and find the newest one above the revision `known`, in one small response."""
        newest_first = {"sort_target": "MOD", "sort_order": "DESCEND", "min_mod_revision": known + 1}
        request = {"key": first, "range_end": end, "revision": at, "keys_only": True, **newest_first}
        response = await self._range(request, 1, is_strong=True)
        newest = max((decode_cell(kv).revision for kv in response.get("kvs", ())), default=0)
        return RangeSummary(at or gateway.response_revision(response), int(response.get("count", 0)), newest)

    async def written_since(self, first: bytes, end: bytes, limit: int, *, at: int, since: int) -> Found:
        request = {"key": first, "range_end": end, "revision": at, "keys_only": True, "min_mod_revision": since}
        response = await self._range(request, limit, is_strong=True)
        cells = [*map(decode_cell, response.get("kvs", ()))]
        return Found(cells, at, cells[-1].key + b"\0" if response.get("more") else None)

    async def count_ranges(self, spans: Sequence[tuple[bytes, bytes]], *, at: int) -> list[int]:
        options = {"revision": at, "count_only": True}
        ranges = [{"request_range": {"key": first, "range_end": end, **options}} for first, end in spans]
        response = await self._call("kv/txn", {"success": ranges})
        return [int(item["response_range"].get("count", 0)) for item in response["responses"]]

    async def has_leases(self, first: bytes, end: bytes) -> bool:
        no_lease = {"key": first, "range_end": end, "target": "LEASE", "lease": "0"}
        # etcd treats a transaction without a linearizable read as serializable.
        read = {"request_range": {"key": first, "count_only": True}}
        return not (await self._call("kv/txn", {"compare": [no_lease], "failure": [read]})).get("succeeded")

    async def _range(self, request: Mapping[str, object], limit: int, is_strong: bool) -> Any:
        """Send a range request, and lower its limit until the response fits through the gateway."""
        while True:
            try:
                return await self._call("kv/range", {**request, "limit": limit}, needs_leader=is_strong)
            except MessageTooLarge:
                if limit == 1:
                    raise
                limit = max(1, limit // 4)

    async def commit(self, expected: Mapping[bytes, int], writes: Sequence[Write]) -> int | None:
        """Apply the writes in one etcd transaction that compares the `mod_revision` of each expected key."""
        compare = [gateway.encode_comparison(key, revision) for key, revision in expected.items()]
        before = self._revision
        try:
            response = await self._call("kv/txn", {"compare": compare, "success": [*map(gateway.encode_write, writes)]})
        except LeaseEnded:
            return None
        except errors.Unsupported as not_found:  # ready() has reached etcd here, so a proxy has sent the 404.
            raise errors.OutcomeUnknown("a proxy responded with 404") from not_found
        except errors.DiskFull as full:  # etcd also returns this error for an applied write that exceeded the quota.
            if await self._is_unchanged(writes[-1].key, before):
                raise
            raise errors.OutcomeUnknown("etcd has run out of space") from full
        return gateway.response_revision(response) if response.get("succeeded") else None

    async def _is_unchanged(self, key: bytes, since: int) -> bool:
        with suppress(errors.KvstoreError):
            return all(cell.revision <= since for cell in (await self.read([key])).cells)
        return False

    async def changes(self, first: bytes, end: bytes, after: int) -> AsyncGenerator[list[Change]]:
        """Stream the changes to a range of keys from an etcd watch.

        The watch starts one revision early. A watch that starts exactly at a compacted revision would silently miss the
        deletions of that revision.
        """
        span = {"key": first, "range_end": end}
        member = self._members[0]
        token = self._token
        request = {"create_request": {**span, "start_revision": after, "prev_kv": True, "fragment": True}}
        try:
            with self._handling_errors(member):
                async with AsyncExitStack() as stack:
                    opening = stack.enter_async_context(self._post(member, "watch", request))
                    response = await self._while_alive(member, opening)
                    decoder = gateway.WatchDecoder()
                    while (chunk := await self._next_chunk(member, response)) != b"":
                        changes = decoder.feed(chunk) if chunk else []
                        if changes or chunk is None or decoder.is_idle:
                            yield [change for change in changes if change.revision > after]
                    decoder.finish()
        except MessageTooLarge as error:  # The watch can only continue by listing its keys again.
            raise Compacted(error.detail) from error
        except errors.NotAllowed as denied:
            # Up to 3.4.21 and 3.5.5, etcd also says "permission denied" to a watch whose login has expired.
            # A range request after a new login needs the same permission, so it fails only if that is really missing.
            self._token = None if self._token == token else self._token
            try:
                await self._while_alive(member, self.ready())
                await self._while_alive(member, self._range({**span, "keys_only": True}, 1, is_strong=True))
            except TimeoutError:
                self._fail_over_from(member)
            raise LoginEnded(denied.detail) from None

    async def all_changes(self, after: int) -> AsyncGenerator[tuple[list[Change], int]]:
        """Stream the changes to all keys, without previous values, together with the number of bytes received.

        Unlike changes(), this stream neither probes its member nor fails over, because its reader can do without it.
        """
        request = {"create_request": {"key": b"\0", "range_end": b"\0", "start_revision": after, "fragment": True}}
        async with self._post(self._members[0], "watch", request) as response:
            decoder = gateway.WatchDecoder()
            async for chunk in response.content.iter_any():
                yield [change for change in decoder.feed(chunk) if change.revision > after], len(chunk)
            decoder.finish()

    async def _next_chunk(self, member: str, response: aiohttp.ClientResponse) -> bytes | None:
        """Return the next bytes of a stream, b"" at its end, or None if the member is alive but has sent nothing."""
        with suppress(TimeoutError):
            async with timers.timeout(WATCH_IDLE_S):
                return await response.content.readany()
        await self._require_alive(member)
        return None

    # -- leases ----------------------------------------------------------------------------------------------------

    async def lease(self, ttl_s: float) -> Lease:
        """Create a lease. etcd grants whole seconds, and at least one and a half times its election timeout."""
        response = await self._call("lease/grant", {"TTL": math.ceil(ttl_s)})
        return Lease(int(response["ID"]), int(response["TTL"]))

    async def random_lease(self, ttl_s: int) -> int:
        lease = 1 + secrets.randbits(62)
        await self._call("lease/grant", {"TTL": ttl_s, "ID": str(lease)})
        return lease

    async def renew(self, lease: int) -> bool:
        """Renew a lease by sending a single request on etcd's keep-alive stream."""
        return int((await self._call("lease/keepalive", {"ID": str(lease)})).get("TTL", 0)) > 0

    async def revoke(self, lease: int) -> None:
        """Revoke a lease, which deletes the keys attached to it."""
        with suppress(LeaseEnded):
            await self._call("lease/revoke", {"ID": str(lease)})

    async def left_s(self, lease: int) -> float:
        """Return the remaining time of a lease in whole seconds, rounded down.

        A new leader that has not taken over the leases yet reports an infinite time, so the result is capped at the
        granted TTL.
        """
        response = await self._call("lease/timetolive", {"ID": str(lease)})
        return max(0.0, min(float(response.get("TTL", 0)), float(response.get("grantedTTL", 0))))

    # -- members ---------------------------------------------------------------------------------------------------

    async def _call(self, path: str, request: object, *, needs_leader: bool = True) -> Any:
        member = self._members[0]
        sent_ms = wall_ms()
        try:
            with self._handling_errors(member):
                async with self._post(member, path, request, needs_leader) as response:
                    date = response.headers.get("Date", "")
                    self.clock_offset_ms = corrected_offset_ms(self.clock_offset_ms, date, sent_ms)
                    result = gateway.decode_response(await response.read())
        except asyncio.CancelledError:
            self._fail_over_from(member)
            raise
        self._revision = max(self._revision, gateway.response_revision(result))
        self.cluster_id = str(result.get("header", {}).get("cluster_id", self.cluster_id))
        return result

    def _post(
        self, member: str, path: str, request: object, needs_leader: bool = True
    ) -> AbstractAsyncContextManager[aiohttp.ClientResponse]:
        headers = {"Content-Type": "application/json"}
        if needs_leader:  # With this header, a member without a leader fails at once and closes its watches.
            headers["Grpc-Metadata-Hasleader"] = "true"
        if self._token:
            headers["Authorization"] = self._token
        body = io.BytesIO(msgspec.json.encode(request))
        return self._http.request(member, "POST", f"/v3/{path}", aiohttp.ClientTimeout(), headers, body, False)

    @contextmanager
    def _handling_errors(self, member: str) -> Iterator[None]:
        """Convert a failed etcd request to a client error, and prepare the retry by failing over or logging out."""
        token = self._token
        try:
            yield
        except LoginEnded:
            self._token = None if self._token == token else self._token
            raise
        except errors.NotAllowed as denied:
            if token or not self._user_and_password()[0] or "user name is empty" not in denied.detail:
                raise
            # The request was sent between two logins, or before authentication was enabled in etcd.
            self._token = self._token or None
            raise LoginEnded(denied.detail) from None
        except errors.Unavailable, errors.OutcomeUnknown:  # The next clause handles the remaining outage.
            self.outages += 1
            self._fail_over_from(member)
            raise
        except errors.NoNodeReachable as fault:
            self._lose_connection(member, token)
            detail = f"Cannot connect to {url_of(member)} ({fault}). Nothing was sent. Try again."
            raise errors.Unavailable(detail) from fault
        except (aiohttp.ClientError, OSError) as error:
            self._lose_connection(member, token)
            detail = f"the connection to {url_of(member)} was lost before the response was complete"
            raise errors.OutcomeUnknown(detail) from error

    def _lose_connection(self, member: str, token: str | None) -> None:
        """Fail over, and log in again. An etcd that is back in an earlier state never responds to a later login."""
        self.outages += 1
        self._fail_over_from(member)
        if token and self._token == token:
            self._token = None

    def _fail_over_from(self, member: str) -> None:
        if self._members[0] == member:
            self._members = [*self._members[1:], member]
            self._is_chosen = False
            self._http.addresses.note_failure(member)

    async def _choose_member(self) -> None:
        failures: dict[str, errors.KvstoreError] = {}

        def untried() -> dict[str, float]:
            current = [each for url in self._urls for each in self._http.addresses.node_endpoints(url)]
            self._members = [each for each in dict.fromkeys(self._members + current) if each in current]
            return {member: 0.0 for member in self._members if member not in failures}

        async def attempt(member: str) -> str | None:
            began_s = monotonic()
            try:
                if not await self._http.addresses.is_one_node(member, PROBE_TIMEOUT_S):
                    return None
                error = await self._probe(member)
            except errors.NoNodeReachable as unresolved:
                error = unresolved
            if error is not None:
                failures[member] = error
                return None
            self._probe_s = monotonic() - began_s
            return member

        chosen = await Race(attempt, HEAD_START_S).run(untried)
        if chosen is None:
            raise _unreachable_error(failures)
        self._members.sort(key=lambda other: other != chosen)
        self._is_chosen = True

    async def _probe(self, member: str) -> errors.KvstoreError | None:
        try:
            response = await self._http.send(member, "GET", "/version", PROBE_TIMEOUT_S, with_token=False)
        except errors.KvstoreError as error:
            return error
        is_etcd = b"etcdserver" in response.body
        return None if is_etcd else errors.NoNodeReachable("the server at this address is not etcd")

    async def _while_alive[T](self, member: str, work: Coroutine[Any, Any, T]) -> T:
        """Wait for `work` while the member responds to probes. Raise TimeoutError if the member stops responding."""
        task = tasks.start_background_task(work, "wait for etcd")
        task.add_done_callback(tasks.ignore_error)
        try:
            while True:
                await timers.wait([task], WATCH_IDLE_S)
                if task.done():
                    return task.result()
                await self._require_alive(member)
        finally:
            tasks.cancel_from_anywhere(task)

    async def _require_alive(self, member: str) -> None:
        clock = pauses.running_clock()
        paused_s = clock.paused_s
        async with clock.timeout(WATCH_IDLE_S + min(4 * self._probe_s, PROBE_TIMEOUT_S)):  # It may be far away.
            while await self._probe(member):
                if clock.paused_s == paused_s:
                    raise TimeoutError
                paused_s = clock.paused_s

    def _user_and_password(self) -> tuple[str, str]:
        user, _, password = os.environ.get("ETCDCTL_USER", "").partition(":")
        if self._address.user:
            user, password = self._address.user, self._address.password
        return user, password or os.environ.get("ETCDCTL_PASSWORD", "")

    async def _log_in(self) -> str:
        """Log in to etcd and return the auth token, which is empty without a user or if authentication is disabled."""
        user, password = self._user_and_password()
        with suppress(errors.Unsupported):
            if user:
                return str((await self._call("auth/authenticate", {"name": user, "password": password}))["token"])
        return ""


if TYPE_CHECKING:  # With this assignment, mypy reports an optional member that Etcd has lost or renamed.
    _FULL_ENGINE: type[FullEngine] = Etcd


def _unreachable_error(failures: Mapping[str, errors.KvstoreError]) -> errors.NoNodeReachable:
    reasons = "; ".join(f"{url}: {reason}" for url, reason in reasons_by_url(failures).items())
    for node_advice, etcd_advice in _ADVICE.items():
        reasons = reasons.replace(node_advice, etcd_advice)
    return errors.NoNodeReachable(
        f"Cannot connect to any etcd member ({reasons}). Nothing was sent. "
        "Check that etcd is running, and that the address scheme matches its TLS setting.",
        is_lasting=all(error.fields.get("is_lasting") for error in failures.values()),
        **(combined_problem_fields(failures.values()) or {"connection_problem": PROTOCOL}),
    )
