"""etcd 3.4 and later as an Engine, through its JSON gateway. The methods are described in engine.py.

The gateway writes bytes as base64 and numbers as texts, and leaves out whatever is zero or empty.
"""

from __future__ import annotations

import asyncio
import io
import math
import os
from base64 import b64decode
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, suppress
from typing import Any, TypeVar

import aiohttp
import msgspec

from kvstore import addresses, errors
from kvstore.client.over_http.connections import Connections
from kvstore.engines.address import Address
from kvstore.engines.engine import Cell, Change, Compacted, Found, Lease, Write

T = TypeVar("T")

PORT = 2379
HEAD_START_S = 0.05
"""Of each member before the next, when one is chosen."""
GREETING_S = 5.0
QUIET_S = 1.0
"""So long a watch may be silent before its member is asked whether it lives; it has as long to say so."""
WALK_KEYS_MAX = 4_000
"""A range of more keys is narrowed: see scan(). To walk so many costs etcd about as much as a request."""
SCANS_MAX = 1_024
"""Whose widths are remembered."""


class _LeaseEnded(errors.NotApplied):
    code = "lease-ended"


class _LoginEnded(errors.Unavailable):
    code = "login-ended"


_LOG_IN = "Write etcd://USER:PASSWORD@HOST, or set ETCDCTL_USER to USER:PASSWORD."
_TOO_LONG = errors.TooLarge, "Send less at once, or raise etcd's --max-request-bytes."
_REFUSALS: dict[str, tuple[type[errors.NotApplied], str]] = {
    "no leader": (errors.QuorumUnavailable, "A majority of its members must run, and reach each other."),
    "too many requests": (errors.Overloaded, "Try again later."),
    "future revision": (errors.Unavailable, "Try again."),
    "not supported for learner": (errors.Unavailable, "Name members that vote."),
    "has been compacted": (Compacted, "Try again."),
    "lease not found": (_LeaseEnded, "Try again."),
    "too many operations": (errors.TooLarge, "Name fewer keys, or raise etcd's --max-txn-ops."),
    "request is too large": _TOO_LONG,
    "larger than max": _TOO_LONG,
    "space exceeded": (errors.DiskFull, "It is at its --quota-backend-bytes: compact, defragment, disarm the alarm."),
    "invalid auth token": (_LoginEnded, "Try again."),
    "revision of auth store is old": (_LoginEnded, "Try again."),
    "authentication failed": (errors.NotAllowed, _LOG_IN),
    "user name is empty": (errors.NotAllowed, _LOG_IN),
    "authentication is not enabled": (errors.Unsupported, "Leave the user out."),
    "permission denied": (errors.NotAllowed, "The user needs rights to its keys, and readwrite below __kvstore/."),
    "CommonName of client": (errors.NotAllowed, "Use a client certificate without a common name."),
    "Not Found": (errors.Unsupported, "It must be 3.4 or later, and run with --enable-grpc-gateway."),
}
"""By etcd's words, all that surely was not applied. Anything else leaves the outcome open."""
_ADVICE = {
    "write http:// in place of https://": "write etcd+http://",
    "the node with --tls-cert": "etcd with --cert-file",
    "--tls-client-ca": "--trusted-ca-file",
}


class Etcd:
    """The members at an address. One is asked until it fails."""

    writes_max = 128
    bytes_max = 1 << 20

    def __init__(self, address: Address) -> None:
        self._address, scheme = address, "https" if address.has_tls else "http"
        self._members = [f"{scheme}://{addresses.Address(host, port or PORT)}" for host, port in address.members]
        """The first is asked."""
        self._is_chosen, self._choosing = False, asyncio.Lock()
        self._token: str | None = None
        self.replicas = self._revision = 0
        self._widths: dict[bytes, tuple[int, int]] = {}
        self._http = Connections(self._members, address.credentials)
        self._http.open()

    async def ready(self) -> None:
        """Chooses a member that answers."""
        async with self._choosing:
            if not self._is_chosen:
                await self._choose()
            if self._token is None:
                self._token = await self._log_in()
            if not self.replicas:
                listed = await self._call("cluster/member/list", {}, needs_leader=False)
                self.replicas = sum(not member.get("isLearner") for member in listed["members"])

    async def close(self) -> None:
        """Closes the connections."""
        await self._http.close()

    # -- keys ------------------------------------------------------------------------------------------------------

    async def read(self, keys: Sequence[bytes], *, is_strong: bool = True, at: int = 0) -> Found:
        """In as many transactions as it takes, the later ones at the revision of the first."""
        cells: list[Cell] = []
        for begin in range(0, len(keys), self.writes_max):
            how = {"serializable": not is_strong, "revision": at}
            ranges = [{"request_range": {"key": key, **how}} for key in keys[begin : begin + self.writes_max]]
            try:
                answer = await self._call("kv/txn", {"success": ranges}, needs_leader=is_strong)
            except errors.DiskFull:  # a full etcd refuses even transactions that only read
                return await self._read_one_by_one(keys, is_strong, at)
            cells += [_cell(kv) for one in answer["responses"] for kv in one["response_range"].get("kvs", ())]
            at = at or _revision(answer)
        return Found(cells, at)

    async def _read_one_by_one(self, keys: Sequence[bytes], is_strong: bool, at: int) -> Found:
        cells: list[Cell] = []
        for key in keys:
            found = await self.scan(key, key + b"\0", 1, is_strong=is_strong, at=at)
            cells, at = cells + found.cells, found.revision
        return Found(cells, at)

    async def scan(
        self, first: bytes, end: bytes, limit: int, *, is_strong: bool = True, at: int = 0, with_values: bool = True
    ) -> Found:
        """etcd walks the whole range to count it, whatever the limit, which makes a long listing quadratic.

        So a scan that goes on from another asks only for keys that share `depth` bytes with its first: more bytes
        while there are too many such keys, and fewer, in growing strides, when they run out.
        """
        depth, stride = self._widths.get(first, (0, 1))  # stays, for a repetition or a listing beside this one
        shared = first[:depth].rstrip(b"\xff")
        stop = min(end, shared[:-1] + bytes([shared[-1] + 1])) if shared else end
        how = {"limit": limit, "serializable": not is_strong, "revision": at, "keys_only": not with_values}
        answer = await self._call("kv/range", {"key": first, "range_end": stop, **how}, needs_leader=is_strong)
        cells, revision = [*map(_cell, answer.get("kvs", ()))], at or _revision(answer)
        if answer.get("more"):
            following, stride = cells[-1].key + b"\0", 1
            if int(answer["count"]) > WALK_KEYS_MAX:
                common = os.path.commonprefix([cells[0].key, following])  # noqa: RUF071 - byte by byte is meant
                depth = max(depth + 1, (depth + len(common)) // 2)
        elif stop == end:
            return Found(cells, revision)
        else:
            following, depth, stride = stop, max(0, depth - stride), 1 if cells else 2 * stride
        self._widths[following] = depth, stride
        if cells:  # a page that is full here goes on behind its last key
            self._widths[cells[-1].key + b"\0"] = depth, stride
        while len(self._widths) > SCANS_MAX:
            del self._widths[next(iter(self._widths))]
        return Found(cells, revision, following)

    async def commit(self, expected: Mapping[bytes, int], writes: Sequence[Write]) -> int | None:
        """One transaction."""
        compare = [{"key": key, "target": "MOD", "mod_revision": revision} for key, revision in expected.items()]
        before = self._revision
        try:
            answer = await self._call("kv/txn", {"compare": compare, "success": [*map(_operation, writes)]})
        except _LeaseEnded:
            return None
        except errors.DiskFull as full:  # etcd says so of the write that has just filled it, too
            if await self._is_unchanged(writes[-1].key, before):
                raise
            raise errors.OutcomeUnknown("it is full") from full
        return _revision(answer) if answer.get("succeeded") else None

    async def _is_unchanged(self, key: bytes, since: int) -> bool:
        with suppress(errors.KvstoreError):
            return all(cell.revision <= since for cell in (await self.read([key])).cells)
        return False

    async def changes(self, first: bytes, end: bytes, after: int) -> AsyncGenerator[list[Change]]:
        """Begins a revision early: a watch from the very revision of a compaction misses its deletions unnoticed."""
        request = {"create_request": {"key": first, "range_end": end, "start_revision": after, "prev_kv": True}}
        member, unread = self._members[0], bytearray()
        async with self._asking(member), AsyncExitStack() as stack:
            answer = await self._alive(member, stack.enter_async_context(self._post(member, "watch", request)))
            while chunk := await self._alive(member, answer.content.readany()):
                unread += chunk
                if b"\n" in chunk:
                    *lines, unread = unread.split(b"\n")
                    changes = [change for line in lines for change in _changes(_result(line))]
                    yield [change for change in changes if change.revision > after]
            _result(unread)
            raise errors.OutcomeUnknown("the watch was ended")

    # -- leases ----------------------------------------------------------------------------------------------------

    async def lease(self, ttl_s: float) -> Lease:
        """Of whole seconds, and one and a half election timeouts at least."""
        answer = await self._call("lease/grant", {"TTL": math.ceil(ttl_s)})
        return Lease(int(answer["ID"]), int(answer["TTL"]))

    async def renew(self, lease: int) -> bool:
        """A stream of one request."""
        return int((await self._call("lease/keepalive", {"ID": str(lease)})).get("TTL", 0)) > 0

    async def revoke(self, lease: int) -> None:
        """Deletes its keys."""
        with suppress(_LeaseEnded):
            await self._call("lease/revoke", {"ID": str(lease)})

    async def left_s(self, lease: int) -> float:
        """In whole seconds, rounded down. A leader that has not taken the leases over yet says "for ever"."""
        answer = await self._call("lease/timetolive", {"ID": str(lease)})
        return max(0.0, min(float(answer.get("TTL", 0)), float(answer.get("grantedTTL", 0))))

    # -- members ---------------------------------------------------------------------------------------------------

    async def _call(self, path: str, request: object, *, needs_leader: bool = True) -> Any:
        member = self._members[0]
        try:
            async with self._asking(member), self._post(member, path, request, needs_leader) as answer:
                result = _result(await answer.read())
        except asyncio.CancelledError:
            self._turn_from(member)
            raise
        self._revision = max(self._revision, _revision(result))
        return result

    def _post(
        self, member: str, path: str, request: object, needs_leader: bool = True
    ) -> AbstractAsyncContextManager[aiohttp.ClientResponse]:
        headers = {"Content-Type": "application/json"}
        if needs_leader:  # a member that is cut off then refuses at once, and ends its watches
            headers["Grpc-Metadata-Hasleader"] = "true"
        if self._token:
            headers["Authorization"] = self._token
        body = io.BytesIO(msgspec.json.encode(request))
        return self._http.request(member, "POST", f"/v3/{path}", aiohttp.ClientTimeout(), headers, body, False)

    @asynccontextmanager
    async def _asking(self, member: str) -> AsyncIterator[None]:
        """Says what a failure means for the data, and sees to it that the next try goes better."""
        token = self._token
        try:
            yield
        except _LoginEnded:
            self._token = None if self._token == token else self._token
            raise
        except errors.NotAllowed as refusal:
            if token or not self._login()[0] or "user name is empty" not in refusal.detail:
                raise
            self._token = self._token or None  # it was sent between two logins, or before etcd asked for any
            raise _LoginEnded(refusal.detail) from None
        except (errors.Unavailable, errors.OutcomeUnknown):
            self._turn_from(member)
            raise
        except errors.NoNodeReachable as fault:
            self._turn_from(member)
            raise errors.Unavailable(f"{member} is out of reach ({fault}); nothing was sent. Try again.") from fault
        except (aiohttp.ClientError, OSError) as error:
            self._turn_from(member)
            raise errors.OutcomeUnknown(f"the answer of {member} broke off") from error

    def _turn_from(self, member: str) -> None:
        if self._members[0] == member:
            self._members, self._is_chosen = [*self._members[1:], member], False

    async def _choose(self) -> None:
        async def greeted(place: int, member: str) -> tuple[str, errors.KvstoreError | None]:
            await asyncio.sleep(place * HEAD_START_S)
            return member, await self._fault_of(member)

        greetings, faults = [asyncio.ensure_future(greeted(*one)) for one in enumerate(self._members)], {}
        try:
            for greeting in asyncio.as_completed(greetings):
                member, fault = await greeting
                if fault is None:
                    self._members.sort(key=lambda one: one != member)
                    self._is_chosen = True
                    return
                faults[member] = fault
        finally:
            for task in greetings:
                task.cancel()
        raise _unreachable(faults)

    async def _fault_of(self, member: str) -> errors.KvstoreError | None:
        try:
            answer = await self._http.ask(member, "GET", "/version", GREETING_S, with_token=False)
        except errors.KvstoreError as fault:
            return fault
        return None if b"etcdserver" in answer.body else errors.NoNodeReachable("what answers there is no etcd")

    async def _alive(self, member: str, work: Awaitable[T]) -> T:
        """Waits for as long as the member shows signs of life. Raises TimeoutError."""
        task = asyncio.ensure_future(work)
        try:
            while not (await asyncio.wait([task], timeout=QUIET_S))[0]:
                async with asyncio.timeout(QUIET_S):
                    if await self._fault_of(member):
                        raise TimeoutError
            return task.result()
        finally:
            if not task.cancel() and not task.cancelled():
                task.exception()  # it is heard of, also where the member was given up first

    def _login(self) -> tuple[str, str]:
        user, _, password = os.environ.get("ETCDCTL_USER", "").partition(":")
        if self._address.user:
            user, password = self._address.user, self._address.password
        return user, password or os.environ.get("ETCDCTL_PASSWORD", "")

    async def _log_in(self) -> str:
        """The token; empty where there is no user, or etcd asks for none."""
        user, password = self._login()
        with suppress(errors.Unsupported):
            if user:
                return str((await self._call("auth/authenticate", {"name": user, "password": password}))["token"])
        return ""


def _result(body: bytes | bytearray) -> Any:
    """Of an answer, or of a line of a stream. Raises KvstoreError."""
    with suppress(msgspec.DecodeError):
        match msgspec.json.decode(body):
            case {"result": result} | ({"header": _} as result):
                return result
            case {"message": str(words)} | {"error": {"message": str(words)}}:
                raise _error(words)
    raise _error(body[:200].decode(errors="replace").strip())


def _error(words: str) -> errors.KvstoreError:
    for sign, (kind, advice) in _REFUSALS.items():
        if sign in words:
            detail = f'etcd says "{words.rpartition("etcdserver: ")[2]}"; nothing was changed. {advice}'
            return kind(detail, code="unauthenticated" if advice == _LOG_IN else None)
    return errors.OutcomeUnknown(words)


def _unreachable(faults: Mapping[str, errors.KvstoreError]) -> errors.NoNodeReachable:
    why = "; ".join(f"{member}: {fault}" for member, fault in faults.items())
    for of_nodes, of_etcd in _ADVICE.items():
        why = why.replace(of_nodes, of_etcd)
    return errors.NoNodeReachable(
        f"No member of etcd could be asked, and nothing was sent ({why}). See whether they run, and whether with TLS.",
        is_lasting=all(fault.fields.get("is_lasting") for fault in faults.values()),
    )


def _revision(answer: Any) -> int:
    return int(answer["header"].get("revision", 0))


def _cell(kv: Any) -> Cell:
    return Cell(b64decode(kv["key"]), b64decode(kv.get("value", "")), int(kv["mod_revision"]), int(kv.get("lease", 0)))


def _operation(write: Write) -> object:
    if write.value is None:
        return {"request_delete_range": {"key": write.key}}
    return {"request_put": {"key": write.key, "value": write.value, "lease": str(write.lease)}}


def _changes(result: Any) -> Iterator[Change]:
    if result.get("canceled"):
        raise _error("it has been compacted" if "compact_revision" in result else result.get("cancel_reason", ""))
    for event in result.get("events", ()):
        key, value, revision, _ = _cell(event["kv"])
        if event.get("type") == "DELETE":
            yield Change(key, None, revision, _cell(event["prev_kv"]) if "prev_kv" in event else None)
        else:
            yield Change(key, value, revision)
