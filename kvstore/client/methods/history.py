"""The methods that read the history of keys, restore old values, and manage policies. All of them are strong.

The synchronous client shows these docstrings too, so they must not assume `await`.
"""

import logging
from collections.abc import AsyncIterator, Callable
from datetime import datetime
from typing import Any, Literal

from msgspec import UNSET, UnsetType

from kvstore.api.failures.space_advice import for_rollback
from kvstore.api.rules import validation
from kvstore.backends.arguments import optional, to_int, to_replica_count, to_seconds, to_text, to_unix_ms, to_version
from kvstore.backends.history import ChangesPage, HistoryPage, HistoryStore, PlanPage, PolicyResult
from kvstore.backends.optional_members import history_store_of
from kvstore.backends.stalls import RequestInDoubt, StallLimit
from kvstore.client.methods.history_gaps import GapHandler, GapReporter
from kvstore.client.methods.keys import AsyncKeys
from kvstore.client.methods.update import UPDATE_TIMEOUT_S, UpdateAttempts, without_idempotency_key
from kvstore.cluster.model.keys import KEY_BYTES_MAX
from kvstore.cluster.model.policy_settings import SETTINGS, PolicySetting
from kvstore.errors import ConditionFailed, KvstoreError, NotFound, OutcomeUnknown
from kvstore.storage.ballot import parse_version
from kvstore.values import (
    Consistency,
    Count,
    Delete,
    Duration,
    HistoryChange,
    HistoryEntry,
    LowerBound,
    MaybeVersioned,
    Policies,
    Policy,
    Put,
    RollbackStep,
    Versioned,
    Written,
)

log = logging.getLogger("kvstore.client")


class AsyncHistory(AsyncKeys):
    """The methods of AsyncClient for history and policies."""

    async def history(self, key: str, *, timeout: Duration | None = None) -> AsyncIterator[HistoryEntry]:
        """Iterate over the recorded changes of a key, newest first, including its current value and its deletions.

        Changes are recorded only under a prefix for which `set_policy()` has turned history on. The expiry of a TTL is
        not a change.

        Args:
            key: The key, 1 to 1,024 bytes of UTF-8 without NUL.
            timeout: The time limit in seconds for each page of entries. The default is the client's timeout.

        Yields:
            One `HistoryEntry` per change.

        Raises:
            NotFound: The key has no history, and no policy turns history on for it.
            Unsupported: The store lacks this feature, as etcd does.
            NotApplied: The request is invalid or not permitted, or the store is unavailable.
            ReadFailed: The read failed or timed out, and can safely be retried.
        """
        before = None
        while True:
            entries, before = await self._history_page(key, timeout, before)
            for entry in entries:
                yield entry
            if before is None:
                return

    async def prefix_history(
        self,
        prefix: str,
        since: datetime | None = None,
        *,
        on_gap: GapHandler | None = None,
        timeout: Duration | None = None,
    ) -> AsyncIterator[HistoryChange]:
        """Iterate over the recorded changes of all keys with a prefix, including the keys that are now deleted.

        The changes come in key order, newest first within a key, and without their values. The call needs the read
        permission for the whole prefix. The list is complete only if the whole iteration reports no gap.

        Args:
            prefix: List the changes of the keys that start with this text. An empty prefix matches all keys.
            since: Leave out the changes before this time, which must have a time zone. It is compared with the store's
                clock, in milliseconds. By default, the list starts when history was first turned on under the prefix.
            on_gap: A function that is called with a `HistoryGap` wherever changes may be missing, because history was
                off, or entries were trimmed or erased. An exception that it raises ends the iteration. By default, the
                logger `kvstore.client` gets a warning.
            timeout: The time limit in seconds for each page of changes. The default is the client's timeout.

        Yields:
            One `HistoryChange` per change.

        Raises:
            NotFound: No key with the prefix has a history, and no policy turns history on for any.
            KvstoreError: The read failed, as for `history()`.
        """
        gaps = GapReporter(on_gap)
        after = None
        while True:
            items, after = await self._changes_page(prefix, since, timeout, after)
            for change in filter(None, map(gaps.split_off, items)):
                yield change
            if after is None:
                return

    async def rollback(
        self,
        key: str,
        version: HistoryEntry | Versioned | str,
        *,
        if_match: MaybeVersioned | str | UnsetType = UNSET,
        timeout: Duration | None = None,
    ) -> Written:
        """Write a value from a key's history as a new version, with its old content type and expiry time.

        If the version is a deletion, the key is deleted. The write is strong, whatever the client's default level is.

        Args:
            key: The key, 1 to 1,024 bytes of UTF-8 without NUL.
            version: The version to restore, given as a string, a `HistoryEntry`, or the result of a read or a write.
            if_match: The version that the key must have now, as for `put()`.
            timeout: The time limit in seconds for reading the entry, and again for writing it. The default is the
                client's timeout.

        Returns:
            The new version of the key, and how many replicas have stored it.

        Raises:
            NotFound: The version is not in the key's history.
            VersionMismatch: The `if_match` condition does not hold. Without it, other clients kept changing the key for
                30 seconds, or for `timeout`.
            ConditionFailed: A live registration or Consul session owns the key or owned that version, or the version
                has expired.
            KvstoreError: The read failed as for `history()`, or the write failed as for `put()`.
        """
        key, version = _to_key(key), to_version("version", version)
        try:
            parse_version(version)
        except ValueError as error:
            raise validation.invalid_parameter("version", str(error)) from None
        history = await self._history_store(timeout)
        if if_match is not UNSET:
            return await self._restore(history, key, version, if_match, timeout)
        attempts = UpdateAttempts(UPDATE_TIMEOUT_S if timeout is None else timeout)
        while True:
            # The key is read before the check for an owner, so the write fails if it gets one after that check.
            current = await self.get(key, consistency="strong", timeout=timeout)
            with attempts.write():
                return await self._restore(history, key, version, current, timeout)

    async def _restore(
        self, history: HistoryStore, key: str, version: str, if_match: MaybeVersioned | str, timeout: Duration | None
    ) -> Written:
        found = await history.restoration(key, version)
        if found is None:
            detail = f"Not found: version {version} is not in the key's history. Nothing was written."
            raise NotFound(detail, code="not-found")
        value, restoration = found
        if restoration.refusal:
            raise ConditionFailed(restoration.refusal, key=key)
        write: Put | Delete = Delete(key, if_match)
        if value is not None:
            write = Put(key, value, if_match, ttl=restoration.ttl, content_type=restoration.content_type)
        try:
            with without_idempotency_key():
                return await self._write(write, "strong", None, None, timeout)
        except KvstoreError as error:
            raise for_rollback(error) from error.__cause__

    async def plan_rollback(
        self, prefix: str, to: datetime, *, timeout: Duration | None = None
    ) -> AsyncIterator[RollbackStep]:
        """Iterate over the writes that would return the keys with a prefix to their state at an earlier time.

        The call changes nothing. To apply a step, check its `reason`, and write its key with `if_match=step.version`
        and the part of `step.ttl` that is left. Apply no step if one has the reason "wrong-clock".

        Args:
            prefix: Plan for the keys that start with this text.
            to: The time to return to, with a time zone. It is compared with the store's clock, in milliseconds.
            timeout: The time limit in seconds for each page of steps. The default is the client's timeout.

        Yields:
            One `RollbackStep` per key whose state differs from its state at that time, or may differ from it.

        Raises:
            NotFound: No key with the prefix has a history, and no policy turns history on for any.
            KvstoreError: The read failed, as for `history()`.
        """
        after = None
        while True:
            steps, after = await self._plan_page(prefix, to, timeout, after)
            for step in steps:
                yield step
            if after is None:
                return

    async def erase_history(self, key: str, *, timeout: Duration | None = None) -> int:
        """Erase the history of a key, for example after a secret was stored by mistake. The current value stays.

        The call needs the admin permission for the key.

        Args:
            key: The key, 1 to 1,024 bytes of UTF-8 without NUL.
            timeout: The time limit, as for `put()`.

        Returns:
            The number of erased entries.

        Raises:
            Unsupported: The store lacks this feature, as etcd does.
            NotApplied: The request was rejected or the store was unavailable, and nothing was erased.
            OutcomeUnknown: The history may or may not have been erased. Repeat the call.
        """
        return await (await self._history_store(timeout)).erase(_to_key(key))

    async def erase_prefix_history(self, prefix: str, *, timeout: Duration | None = None) -> int:
        """Erase the history of all keys with a prefix, including deleted keys. The current values and policies stay.

        The call needs the admin permission for the prefix. It works page by page, so it is not atomic.

        Args:
            prefix: Erase the history of the keys that start with this text. An empty prefix matches all keys.
            timeout: The time limit in seconds for each page of keys. The default is the client's timeout.

        Returns:
            The number of erased entries. It is a `LowerBound` if the call went on after a request had failed halfway.

        Raises:
            Unsupported: The store lacks this feature, as etcd does.
            NotApplied: The request was rejected or the store was unavailable, and nothing was erased.
            OutcomeUnknown: Some entries may have been erased, and others may remain. Repeat the call.
        """
        prefix = _to_prefix(prefix)
        store = await self._history_store(timeout)
        timeout_s = optional(to_seconds, "timeout", timeout) or (await self._open_store()).timeout_s
        stall = StallLimit(timeout_s)
        total = 0
        is_exact = True
        after = None
        while True:
            try:
                erased, after = await store.erase_prefix(prefix, after)
            except KvstoreError as error:
                if isinstance(error, OutcomeUnknown):
                    may_go_on = await RequestInDoubt(timeout_s).has_ended(error)
                    is_exact = False
                else:
                    may_go_on = after is not None or not is_exact
                if may_go_on and await stall.pause_after(error):
                    continue
                if not total and (is_exact or isinstance(error, OutcomeUnknown)):
                    raise
                raise OutcomeUnknown(
                    f"Erasure incomplete ({error.code}): at least {total:,} entries were erased, and others may "
                    "remain. Erase the history of the prefix again."
                ) from error
            total += erased
            stall.note_progress()
            if after is None:
                return total if is_exact else LowerBound(total)

    async def set_policy(
        self,
        prefix: str,
        *,
        keep_versions: int | None = None,
        keep_for: Duration | None = None,
        value_bytes_max: int | None = None,
        keys_max: int | None = None,
        bytes_max: int | None = None,
        consistency: Consistency | None = None,
        r: Count | None = None,
        w: Count | None = None,
        writes_need: Literal["strong", "quorum", "all"] | None = None,
        literal: bool = False,
        accept_loss: bool = False,
        timeout: Duration | None = None,
    ) -> Policy:
        """Set the history, size limit, quota and consistency of a prefix, replacing the prefix's old policy.

        The policy is stored with the data, and applies to every client's writes that start after the call returns. A
        key with history accepts only strong writes. If prefixes are nested, all quotas apply, and each other setting
        comes from the longest prefix that sets it. In a cluster, the call needs the admin permission for
        the prefix, and a majority. A member that is cut off applies the earlier policy to its weak writes.

        A file and etcd store `consistency`, `r`, `w` and `writes_need`, but are always strong.

        The call is refused if it would end a setting that it leaves out. To change only some settings, use
        `update_policy()`. The logger `kvstore.client` gets a warning if a member has missed the change, or if nested
        policies hide each other's settings.

        Args:
            prefix: The policy applies to the keys that start with this text. An empty prefix matches all keys.
            keep_versions: How many entries of each key to keep, including the current one: 1 to 1,000. The default is
                1,000 if `keep_for` is given. Otherwise the policy does not turn history on.
            keep_for: How long to keep an entry after a newer one has replaced it. By default there is no time limit.
            value_bytes_max: The maximum size of a value in bytes. A write of a larger value raises `TooLarge`.
            keys_max: The most keys that the prefix may hold. A write beyond this quota raises `QuotaExceeded`.
            bytes_max: The quota for the bytes of the prefix's keys, values and history.
            consistency: The consistency level of requests that name none: "strong", "weak" or "eventual". A client
                with a level of its own names that level in each request.
            r: The number of replicas for reads that name no `r`: a number, "one", "local", "quorum" or "all".
            w: The number of replicas for writes that name no `w`, in the same form.
            writes_need: The minimum for every write: the "strong" level, or a `w` of "quorum" or "all". A write that
                asks for less raises `BadRequest`.
            literal: Accept a prefix that contains `*` or has spaces around it. These are never wildcards or padding, so
                such a prefix raises `BadRequest` by default.
            accept_loss: Make the change even if it loses history or a setting that the call does not name.
            timeout: The time limit, as for `put()`.

        Returns:
            The new policy.

        Raises:
            BadRequest: No setting is given, a setting is out of range, or the store already has 256 policies.
            ConditionFailed: The change would cause a loss that the call does not name. The code is `history-loss`.
            Unsupported: The store lacks a setting. etcd has only `consistency`, `r`, `w` and `writes_need`.
            NotApplied: The request was rejected or the store was unavailable, and the policy is unchanged.
            OutcomeUnknown: The policy may apply to only some writes. Repeat the call.
        """
        prefix = validation.policy_prefix(_to_prefix(prefix), literal=literal)
        given = _to_settings(
            keep_versions=keep_versions,
            keep_for=keep_for,
            value_bytes_max=value_bytes_max,
            keys_max=keys_max,
            bytes_max=bytes_max,
            consistency=consistency,
            r=r,
            w=w,
            writes_need=writes_need,
        )
        policy = validation.policy(given)
        store = await self._history_store(timeout)
        return _log_warnings(await store.set_policy(prefix, policy, accept_loss=accept_loss))

    async def update_policy(
        self,
        prefix: str,
        *,
        keep_versions: int | UnsetType | None = UNSET,
        keep_for: Duration | UnsetType | None = UNSET,
        value_bytes_max: int | UnsetType | None = UNSET,
        keys_max: int | UnsetType | None = UNSET,
        bytes_max: int | UnsetType | None = UNSET,
        consistency: Consistency | UnsetType | None = UNSET,
        r: Count | UnsetType | None = UNSET,
        w: Count | UnsetType | None = UNSET,
        writes_need: Literal["strong", "quorum", "all"] | UnsetType | None = UNSET,
        literal: bool = False,
        accept_loss: bool = False,
        timeout: Duration | None = None,
    ) -> Policy:
        """Change the given settings of a prefix's policy, and keep the others. A value of None removes a setting.

        The change is atomic, so it keeps a concurrent change of another setting. The call creates the policy if there
        is none, and removes it if no setting is left. If the prefix gets its history from a shorter prefix and you set
        one of the two history settings, the policy takes over the current value of the other.

        Args:
            prefix: The prefix of the policy, as for `set_policy()`.
            keep_versions: How many entries of each key to keep. None means 1,000 while `keep_for` is set.
            keep_for: How long to keep an entry after a newer one has replaced it.
            value_bytes_max: The maximum size of a value in bytes.
            keys_max: The most keys that the prefix may hold.
            bytes_max: The most bytes of keys, values and history that the prefix may hold.
            consistency: The consistency level of requests that name none.
            r: The number of replicas for reads that name no `r`.
            w: The number of replicas for writes that name no `w`.
            writes_need: The minimum for every write: "strong", "quorum" or "all".
            literal: Accept a prefix that contains `*` or has spaces around it, as for `set_policy()`.
            accept_loss: Remove a setting even if that causes a loss, as for `remove_policy()`.
            timeout: The time limit, as for `put()`.

        Returns:
            The policy after the change.

        Raises:
            KvstoreError: The change failed, as for `set_policy()`.
        """
        prefix = validation.policy_prefix(_to_prefix(prefix), literal=literal)
        given = _to_settings(
            keep_versions=keep_versions,
            keep_for=keep_for,
            value_bytes_max=value_bytes_max,
            keys_max=keys_max,
            bytes_max=bytes_max,
            consistency=consistency,
            r=r,
            w=w,
            writes_need=writes_need,
        )
        update = validation.policy_update(given)
        store = await self._history_store(timeout)
        return _log_warnings(await store.update_policy(prefix, update, accept_loss=accept_loss))

    async def policies(self, *, timeout: Duration | None = None) -> Policies:
        """List the policies of the prefixes for which the caller has the admin permission.

        Args:
            timeout: The time limit, as for `get()`.

        Returns:
            The policies, in the byte order of their prefixes. Those with a quota have its usage.

        Raises:
            NotApplied: The request is not permitted, or the store is unavailable.
            ReadFailed: The read failed or timed out, and can safely be retried.
        """
        return await (await self._history_store(timeout)).policies()

    async def remove_policy(self, prefix: str, *, accept_loss: bool = False, timeout: Duration | None = None) -> bool:
        """Remove the policy of a prefix. Its keys then follow the policies of shorter prefixes.

        If that turns history off, the recorded history stays until `erase_history()` erases it.

        Args:
            prefix: The exact prefix that was given to `set_policy()`.
            accept_loss: Remove the policy even if a shorter prefix keeps less history, which discards the rest, or has
                a weaker default level. By default, this raises `ConditionFailed`.
            timeout: The time limit, as for `put()`.

        Returns:
            True if the prefix had a policy.

        Raises:
            KvstoreError: The change failed, as for `set_policy()`.
        """
        return await (await self._history_store(timeout)).remove_policy(_to_prefix(prefix), accept_loss=accept_loss)

    async def _history_page(self, key: str, timeout: Duration | None, before: str | None) -> HistoryPage:
        return await (await self._history_store(timeout)).entries(_to_key(key), before)

    async def _changes_page(
        self, prefix: str, since: datetime | None, timeout: Duration | None, after: str | None
    ) -> ChangesPage:
        since_ms = 0 if since is None else to_unix_ms("since", since)
        return await (await self._history_store(timeout)).changes(_to_prefix(prefix), since_ms, after)

    async def _plan_page(self, prefix: str, to: datetime, timeout: Duration | None, after: str | None) -> PlanPage:
        return await (await self._history_store(timeout)).plan(_to_prefix(prefix), to_unix_ms("to", to), after)

    async def _history_store(self, timeout: Duration | None) -> HistoryStore:
        return history_store_of(await self._open_store(), optional(to_seconds, "timeout", timeout))


def _log_warnings(result: PolicyResult) -> Policy:
    policy, warnings = result
    for warning in warnings:
        log.warning("%s", warning)
    return policy


def _to_settings(**arguments: object) -> dict[PolicySetting, float | str | None]:
    return {
        setting: optional(_CONVERTERS.get(setting.unit, to_int), setting.name, arguments[setting.name])
        for setting in SETTINGS
        if arguments[setting.name] is not UNSET
    }


def _to_ms(name: str, duration: object) -> float:
    return to_seconds(name, duration) * 1000


_CONVERTERS: dict[str, Callable[[str, Any], float | str]] = {
    "ms": _to_ms,
    "choice": to_text,
    "replicas": to_replica_count,
}


def _to_key(key: object) -> str:
    return validation.key(to_text("a key", key).encode()).decode()


def _to_prefix(prefix: object) -> str:
    return validation.text("prefix", to_text("prefix", prefix).encode(), KEY_BYTES_MAX, bytes_min=0).decode()
