"""The calls for single keys and transactions, which a client and its sessions have alike."""

from __future__ import annotations

import time
from abc import ABC, abstractmethod
from collections.abc import Iterable
from typing import Any, TypeVar

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from kvstore.api.sessions import NEW, Versions
from kvstore.backends.arguments import (
    bytes_of,
    checked,
    checked_comparison,
    count_of,
    fence_of,
    idempotency_key_of,
    maybe,
    seconds_of,
    text_of,
    version_of,
)
from kvstore.backends.store import CallOptions, Store, StoreOpener
from kvstore.client.update import UPDATE_S, Change, Tries, as_one_of_several
from kvstore.errors import BadRequest, Exists, NotFound, ValueMismatch, VersionMismatch
from kvstore.values import (
    Append,
    Compare,
    Consistency,
    Count,
    Data,
    Delete,
    Edit,
    Fence,
    Fencing,
    Found,
    Get,
    GetSet,
    Incr,
    Put,
    Step,
    Touch,
    Value,
    Versioned,
    Written,
)

Result = TypeVar("Result")

LEAST_S = 0.001
"""For a step whose time is over: it is the store that says so."""


class AsyncKeys(ABC):
    """Each write takes `idempotency_key`: the same call with the same key, by anybody within ten minutes, gives the
    first result and changes nothing more."""

    def __init__(self, consistency: Consistency | None, session: Versions | None = None) -> None:
        self._consistency: Any = maybe(text_of, "consistency", consistency)
        self._session = session
        self._default_terms = CallOptions(self._consistency, session=session)

    async def get(
        self,
        key: str,
        *,
        at_least: Found | str = None,
        newer_than: Found | str = None,
        fence: Fence | Fencing | None = None,
        consistency: Consistency | None = None,
        r: Count | None = None,
        timeout: float | None = None,
    ) -> Value | None:
        """The value of a key; None where there is none.

        fence: a held lock, or its fence, for a value that decides what is written under it: from this read on who held
        the lock before does not write to the key. Fenced if the key has seen a higher one.
        at_least: a version of this key, or what has one: nothing older is shown, at any level. newer_than: the same;
        None, too, unless the value is newer.
        """
        what = Get(text_of("a key", key), fence_of(fence))
        terms = self._terms(consistency, timeout, r=r)
        least = maybe(version_of, "at_least", at_least)
        known = maybe(version_of, "newer_than", newer_than)
        if least is not None or known is not None:
            terms = replace(terms, at_least=least, newer_than=known)
        return await (await self._opened()).read(what, terms)

    async def exists(
        self, key: str, *, consistency: Consistency | None = None, r: Count | None = None, timeout: float | None = None
    ) -> bool:
        """Whether the key has a value, without fetching it."""
        key = text_of("a key", key)
        terms = self._terms(consistency, timeout, r=r)
        return await (await self._opened()).exists(key, terms)

    async def put(
        self,
        key: str,
        value: Data,
        *,
        if_match: Found | str | UnsetType = UNSET,
        create: bool = False,
        fence: Fence | Fencing | None = None,
        ttl: float | None = None,
        keep_ttl: bool = False,
        content_type: str | None = None,
        consistency: Consistency | None = None,
        w: Count | None = None,
        idempotency_key: str | None = None,
        timeout: float | None = None,
    ) -> Written:
        """Writes a value; text as UTF-8. Another type than bytes and text is a TypeError.

        if_match: what get() returned, None too: only if the key has not been written since, else VersionMismatch. Or a
        version, or `*` for any value. Without it the value goes over whatever is there. create: only where there is no
        value, else Exists. fence: a held lock, or its fence: only if the key has seen no higher one, else Fenced.
        ttl: the value expires after so many seconds. keep_ttl: when the one that it replaces would have, if any.
        """
        put = Put(key, value, if_match, create, fence, ttl, content_type, keep_ttl)
        return await self._write(put, consistency, w, idempotency_key, timeout)

    async def delete(
        self,
        key: str,
        *,
        if_match: Found | str | UnsetType = UNSET,
        fence: Fence | Fencing | None = None,
        consistency: Consistency | None = None,
        w: Count | None = None,
        idempotency_key: str | None = None,
        timeout: float | None = None,
    ) -> Written:
        """Deletes a key; deleting what is not there succeeds. The conditions are those of put()."""
        return await self._write(Delete(key, if_match, fence), consistency, w, idempotency_key, timeout)

    async def compare_and_set(
        self,
        key: str,
        expected: Found | Data,
        value: Data | None,
        *,
        fence: Fence | Fencing | None = None,
        ttl: float | None = None,
        content_type: str | None = None,
        idempotency_key: str | None = None,
        timeout: float | None = None,
    ) -> Written:
        """Writes the value if the key is as expected, as one step; value None deletes. Always strong.

        expected: bytes or text that the value must equal; a Value, whose version must still be there; None, the key
        must be absent. Raises VersionMismatch where it is not so, Exists where it should have been absent.
        """
        if value is None and (ttl is not None or content_type is not None):
            raise ValueError("a deletion has no ttl and no content_type")
        if_match = expected if expected is None or isinstance(expected, Versioned) else UNSET
        write: Put | Delete = checked(
            Delete(key, if_match, fence)
            if value is None
            else Put(key, value, if_match, False, fence, ttl, content_type)
        )
        terms = self._terms("strong", timeout, idempotency_key)
        wanted = None if expected is None or isinstance(expected, Versioned) else bytes_of(expected)
        store = await self._opened()
        if wanted is None:
            return await store.write(write, terms)
        if idempotency_key is not None:
            return await _compare_and_write(store, write, wanted, terms)
        with as_one_of_several():
            return await _write_over_value(store, write, wanted, terms)

    async def update(
        self,
        key: str,
        function: Change,
        *,
        fence: Fence | Fencing | None = None,
        ttl: float | None = None,
        keep_ttl: bool = False,
        content_type: str | None = None,
        keep_content_type: bool = False,
        timeout: float = UPDATE_S,
    ) -> Written | None:
        """Writes what the function makes of the key's value, as one step: nobody else's write is lost. Always strong.

        function: told what get() returns, it returns the new value, or None to leave the key as it is; then so does
        this. It is called anew each time that another wrote in between, so it should do nothing else. timeout: for all
        tries together; then VersionMismatch says that it was given up.

        As with put(), the new value has only the `ttl` and `content_type` given here. With keep_ttl it expires when the
        old value would have, and with keep_content_type it has the old value's type. `ttl` and `content_type` then
        apply only if the key did not exist.
        """
        tries = Tries(timeout)
        while True:
            found = await self.get(key, consistency="strong")
            if (value := function(found)) is None:
                return None
            try:
                with as_one_of_several():
                    return await self.put(
                        key,
                        value,
                        if_match=found,
                        fence=fence,
                        ttl=ttl,
                        keep_ttl=keep_ttl,
                        content_type=found.content_type if keep_content_type and found is not None else content_type,
                        consistency="strong",
                    )
            except VersionMismatch as error:
                tries.lost(error)

    async def incr(
        self,
        key: str,
        by: int = 1,
        *,
        min: int | None = None,
        max: int | None = None,
        ttl: float | None = None,
        if_match: Found | str | UnsetType = UNSET,
        fence: Fence | Fencing | None = None,
        w: Count | None = None,
        idempotency_key: str | None = None,
        timeout: float | None = None,
    ) -> int:
        """Adds to a value that is a whole number, else NotANumber, or to 0; the sum. Always strong, as all edits are.

        min, max: a sum beyond them is OutOfRange. ttl: of a key that this makes; one that is there keeps its own.
        """
        total: int = await self._edit(Incr(key, by, min, max, ttl, if_match, fence), w, idempotency_key, timeout)
        return total

    async def append(
        self,
        key: str,
        value: Data,
        *,
        ttl: float | None = None,
        content_type: str | None = None,
        if_match: Found | str | UnsetType = UNSET,
        fence: Fence | Fencing | None = None,
        w: Count | None = None,
        idempotency_key: str | None = None,
        timeout: float | None = None,
    ) -> Written:
        """Puts this behind the value. ttl, content_type: of a key that this makes."""
        what = Append(key, value, ttl, content_type, if_match, fence)
        written: Written = await self._edit(what, w, idempotency_key, timeout)
        return written

    async def touch(
        self,
        key: str,
        ttl: float | None,
        *,
        if_match: Found | str | UnsetType = UNSET,
        fence: Fence | Fencing | None = None,
        w: Count | None = None,
        idempotency_key: str | None = None,
        timeout: float | None = None,
    ) -> bool:
        """Lets the value last so many seconds from now, None for ever, under a new version; whether there is one."""
        try:
            await self._edit(Touch(key, ttl, if_match, fence), w, idempotency_key, timeout)
        except NotFound:
            return False
        return True

    async def getset(
        self,
        key: str,
        value: Data,
        *,
        ttl: float | None = None,
        keep_ttl: bool = False,
        content_type: str | None = None,
        if_match: Found | str | UnsetType = UNSET,
        fence: Fence | Fencing | None = None,
        w: Count | None = None,
        idempotency_key: str | None = None,
        timeout: float | None = None,
    ) -> Value | None:
        """Writes as put() does; the value that it replaces."""
        what = GetSet(key, value, ttl, content_type, keep_ttl, if_match, fence)
        old: Value | None = await self._edit(what, w, idempotency_key, timeout)
        return old

    async def txn(
        self,
        operations: Iterable[Step],
        compare: Iterable[Compare] = (),
        *,
        w: Count | None = None,
        idempotency_key: str | None = None,
        timeout: float | None = None,
    ) -> list[Any]:
        """Carries all operations out at one moment, or none; for each what the call of its name gives. Always strong.

        Each sees those before it; 100 keys may change. Raises ConditionFailed, with its `key`, where a comparison or
        an operation does not hold.
        """
        operations = [*operations]
        terms = self._terms("strong", timeout, idempotency_key, w=w)
        comparisons = [checked_comparison(one) for one in compare]
        steps = [checked(one) for one in operations]
        try:
            return await (await self._opened()).txn(comparisons, steps, terms)
        except Exists as error:
            place = error.fields.get("operation")
            raise error if place is None else told(operations[place], error) from None

    # ---------------------------------------------------------------------------------------------------------------

    async def _write(
        self,
        operation: Put | Delete,
        consistency: Consistency | None,
        w: Count | None,
        idempotency_key: str | None,
        timeout: float | None,
    ) -> Written:
        what = checked(operation)
        needs_strong = what.if_match is not UNSET or (isinstance(what, Put) and what.keep_ttl)
        terms = self._terms(consistency or ("strong" if needs_strong else None), timeout, idempotency_key, w=w)
        try:
            return await (await self._opened()).write(what, terms)
        except Exists as error:
            raise told(operation, error) from None

    async def _edit(self, edit: Edit, w: Count | None, idempotency_key: str | None, timeout: float | None) -> Any:
        what = checked(edit)
        terms = self._terms("strong", timeout, idempotency_key, w=w)
        try:
            return await (await self._opened()).edit(what, terms)
        except Exists as error:
            raise told(edit, error) from None

    def _terms(
        self,
        consistency: Consistency | None,
        timeout: float | None,
        idempotency_key: str | None = None,
        *,
        r: Count | None = None,
        w: Count | None = None,
    ) -> CallOptions:
        if consistency is None and timeout is None and idempotency_key is None and r is None and w is None:
            return self._default_terms
        level: Any = maybe(text_of, "consistency", consistency or self._consistency)
        return CallOptions(
            level,
            maybe(count_of, "r", r),
            maybe(count_of, "w", w),
            maybe(seconds_of, "timeout", timeout),
            maybe(idempotency_key_of, "idempotency_key", idempotency_key),
            session=self._session,
        )

    @abstractmethod
    async def _opened(self) -> Store:
        """The store, opened if it was not."""


class AsyncSession(AsyncKeys):
    """Calls whose reads never show less than they have written or seen. It lasts as long as its client."""

    def __init__(self, opened: StoreOpener, consistency: Consistency | None, header: str | None) -> None:
        try:
            versions = Versions(maybe(text_of, "header", header) or NEW)
        except ValueError as wrong:
            raise BadRequest(f"header: {wrong}.", code="bad-parameter", parameter="header") from None
        super().__init__(consistency, versions)
        self._of_client = opened

    @property
    def header(self) -> str:
        """The session as it stands, for a cookie, for session() of any client, or for the header KV-Session."""
        return str(self._session)

    async def _opened(self) -> Store:
        return await self._of_client()


async def _compare_and_write(store: Store, write: Put | Delete, expected: bytes, terms: CallOptions) -> Written:
    """Writes if the value equals this one, by one request, as an idempotency key needs it. Raises VersionMismatch."""
    try:
        results: list[Written] = await store.txn([Compare(write.key, value=expected)], [write], terms)
    except ValueMismatch as error:
        raise VersionMismatch(error.detail, version=error.version) from None
    return results[0]


async def _write_over_value(store: Store, write: Put | Delete, expected: bytes, terms: CallOptions) -> Written:
    """Writes if the value equals this one, whatever its version. Raises VersionMismatch."""
    now_s = time.monotonic
    deadline_s = now_s() + (store.timeout_s if terms.timeout_s is None else terms.timeout_s)
    while True:
        found = await store.read(Get(write.key), replace(terms, timeout_s=max(deadline_s - now_s(), LEAST_S)))
        if found is None:
            raise VersionMismatch("The key has no value, which is not what was expected; nothing was written.")
        if found.value != expected:
            raise VersionMismatch(
                f"The value is another than expected, version {found.version} now; nothing was written.",
                version=found.version,
            )
        over = replace(write, if_match=found.version)
        try:
            return await store.write(over, replace(terms, timeout_s=max(deadline_s - now_s(), LEAST_S)))
        except VersionMismatch:
            # Somebody wrote in between: the same value maybe, under another version.
            if now_s() >= deadline_s:
                raise


def told(operation: Step, result: Result) -> Result | VersionMismatch:
    """The result; one error for all that if_match refuses, whether there was a value or not."""
    if not isinstance(result, Exists) or isinstance(operation, Get) or operation.if_match is not None:
        return result
    detail = f"{result.detail} if_match=None says that nothing was there; without if_match, any value is written over."
    return VersionMismatch(detail, status=result.status, receipt=result.receipt, **result.fields)
