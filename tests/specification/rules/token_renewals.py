"""The rules for extending, rotating and removing an access token."""

from contextlib import suppress
from math import inf
from typing import Any

from kvstore.api.idempotency.secret_checksums import with_checksum
from tests.specification.comparison import require
from tests.specification.machine import step
from tests.specification.model.secrets import Secrets
from tests.specification.model.state import Refused
from tests.specification.rules.tokens import REVOCATION_S, TokenRules, has_tokens
from tests.specification.stores import sizes

GRANTS = {("read", "a/b/")}
CACHE_S = 1.0
"""Every connected node has read a change of the tokens after this time."""
EXPIRED_KEPT_S = 30
"""Stands in for the seven days for which an expired token is kept."""
SWEEP_S = 6
RECONNECT_S = 10.0
UNKNOWN_OUTCOME_EXIT_CODE = 6


class TokenRenewalRules(TokenRules):
    def begin(self) -> None:
        super().begin()
        sizes.set_constant(self.environment.replace, "server.auth.tokens", "EXPIRED_KEPT_MS", 1000 * EXPIRED_KEPT_S)
        sizes.set_constant(self.environment.replace, "cluster.runtime.sweeps", "SWEEP_EVERY_MS", 0)

    @step(when=lambda self: has_tokens(self) and self.environment.is_virtual, weight=0.5, has_caller=False)
    def abandon_token(self) -> None:
        """An expired token is listed for a while. After that, it is gone and its name is free."""
        with self.as_root():
            name = self._create(GRANTS, "--expires=1s")
            del self.model.tokens[name]
            secrets = Secrets(self.subject.secrets.pop(name), self.environment.now() + 1)
            for wait_s in (EXPIRED_KEPT_S - SWEEP_S, 2 * SWEEP_S + 1):
                self.settle(wait_s)
                listed = [each["name"] for each in self.command("token", "list", "-o", "json").json["tokens"]]
                self.compare(
                    "whether an expired token is listed",
                    secrets.is_kept(self.model.now, EXPIRED_KEPT_S),
                    name in listed,
                )
            self.command("token", "extend", name, "--expires=1h", code=Refused("NotFound"))
            self.command("token", "create", name, "--expires=5s", "-o", "json")
            self._try_secrets(name, secrets, CACHE_S)

    @step(when=lambda self: has_tokens(self) and self.environment.is_virtual, weight=0.2, has_caller=False)
    def follow_across_restore(self) -> None:
        """Watches and observers wait while a new cluster lacks their token, and end once it is revoked."""
        subject = self.new_subject(type(self.store)(self.environment))
        store, backup = subject.store, self.environment.new_path(".kvbackup")
        at_store = {"KVSTORE_ENDPOINTS": store.address, "KVSTORE_TOKEN": store.token}
        create = ("token", "create", "--allow=read", "--allow=lock", "-o", "json")
        secret = self.command(*create, "app", **at_store).json["token"]
        self.command("backup", backup, "-o", "json", **at_store)
        client = store.connect(secret, follow_members=self.dice.chance(0.5))
        watch, observer = self.call(client.watch, "a"), self.call(client.election("a").observe)
        self.succeed(watch.begin)
        self.succeed(observer.next, CACHE_S)
        store.restart(loses_data=True)
        self.command(*create, "other", **at_store)
        self.compare("a watch before the restore", None, self.call(watch.next, REVOCATION_S))
        self.command("restore", backup, "--keep-tokens", "-o", "json", **at_store)
        self.succeed(store.connect().put, "a", b"1")
        self.compare("a watch after the restore", {"key": "a"}, self.call(watch.next, RECONNECT_S))
        self.compare("an observer after the restore", None, self._end_of(observer))
        self.command("token", "revoke", "app", "-o", "json", **at_store)
        if self.dice.chance(0.5):
            store.restart()
        for stream in (watch, observer):
            self.compare("the end of a stream with a revoked token", Refused("NotAllowed"), self._end_of(stream))
        store.close()

    @step(when=lambda self: has_tokens(self) and self.environment.is_virtual, weight=0.2, has_caller=False)
    def restore_revoked_token(self) -> None:
        """A restored token works only once the operator has extended it."""
        store, backup = (
            self.new_subject(type(self.store)(self.environment)).store,
            self.environment.new_path(".kvbackup"),
        )
        at_store = {"KVSTORE_ENDPOINTS": store.address, "KVSTORE_TOKEN": store.token}
        secret = self.command("token", "create", "app", "-o", "json", **at_store).json["token"]
        as_app = at_store | {"KVSTORE_TOKEN": secret}
        self.command("backup", backup, "-o", "json", **at_store)
        self.command("token", "revoke", "app", "-o", "json", **at_store)
        store.restart(loses_data=True)
        self.command("restore", backup, "-o", "json", **at_store)
        self.command("token", "whoami", "-o", "json", code=Refused("NotAllowed"), **as_app)
        self.command("token", "extend", "app", "--expires=1h", "-o", "json", **at_store)
        self.command("token", "whoami", "-o", "json", **as_app)
        store.close()

    def _end_of(self, stream: Any) -> Exception | None:
        """Read a stream until it is idle, and return the error that ends it, if there is one."""
        with suppress(TimeoutError):
            while (result := self.call(stream.next, RECONNECT_S)) is not None:
                if isinstance(result, Exception):
                    return result
        return None

    @step(when=lambda self: has_tokens(self) and self.environment.is_virtual, weight=1)
    def renew_token(self) -> None:
        """Change a token a few times, and try each of its secrets after every change."""
        with self.as_root():
            name = self._create(GRANTS, "--expires=6s")
        del self.model.tokens[name]
        secrets = Secrets(self.subject.secrets.pop(name), self.environment.now() + 6)
        if not self._may_manage(GRANTS):
            action = self.dice.one_of("extend", "rotate")
            self.command("token", action, name, "--expires=1h", code=Refused("NotAllowed", "NotFound"))
        with self.as_root():
            for _ in range(self.dice.randint(2, 4)):
                self._change(name, secrets)
                self._try_secrets(name, secrets, CACHE_S + self.dice.one_of(0, 0, 3))
            self.command("token", "revoke", name, "-o", "json")
            secrets.revoke()
            self._try_secrets(name, secrets, CACHE_S)

    @step(when=lambda self: has_tokens(self) and self.environment.is_virtual, weight=0.5, has_caller=False)
    def rotate_during_lock_wait(self) -> None:
        """A waiter whose token file gets the new secret keeps its place in the queue."""
        with self.as_root():
            name = self._create({("lock", "")})
            del self.model.tokens[name]
            (file := self.environment.new_path(".token")).write_text(self.subject.secrets.pop(name))
            clients = [self.store.connect(**options) for options in ({}, {"token_file": file}, {})]
            locks = [client.lock(name, ttl=60) for client in clients]
            waits = []
            for lock in locks:
                waits.append(self.environment.loop.create_task(lock.acquire()))
                self.settle(CACHE_S)
            rotated = self.command("token", "rotate", name, f"--grace={self.dice.one_of(0, 2)}", "-o", "json")
            file.write_text(rotated.json["token"] + "\n")
            self.settle(3 * CACHE_S)
            for lock, wait in zip(locks, waits, strict=True):
                require(wait.done() and not wait.exception(), "a rotation cost a waiter its turn")
                self.succeed(lock.release)
                self.settle(CACHE_S)
            for client in clients:
                self.succeed(client.close)
            self.command("token", "revoke", name, "-o", "json")

    @step(when=has_tokens, weight=0.5, has_caller=False)
    def retry_after_rotation(self) -> None:
        """An application's idempotency key belongs to the token, and a generated key to one of its secrets."""
        with self.as_root():
            name = self._create({("read", ""), ("write", "")})
            del self.model.tokens[name]
            secret, key = self.subject.secrets.pop(name), f"{self.store.namespace}retried/{name}"
            generated_key = with_checksum("kv-auto-" + "0" * 32, secret)
            for _ in range(2):
                self.settle(CACHE_S)
                result = self.command("incr", key, f"--idempotency-key={name}", "-o", "json", KVSTORE_TOKEN=secret)
                require(result.json["value"] == 1, "a retry after a rotation was applied again")
                secret = self.command("token", "rotate", name, "--grace=0", "-o", "json").json["token"]
            self.settle(CACHE_S)
            repeat = ("incr", key, f"--idempotency-key={generated_key}")
            self.command(*repeat, code=UNKNOWN_OUTCOME_EXIT_CODE, KVSTORE_TOKEN=secret)
            self.command("delete", key)
            self.command("token", "revoke", name, "-o", "json")

    def _change(self, name: str, secrets: Secrets) -> None:
        self._wait_until_clear(secrets, 0)
        now = self.environment.now()
        lifetime_s = self.dice.one_of(None, None, 3, 20, inf)
        grace_s = self.dice.one_of(0, 3, 3, 10, 10)
        options = [f"--expires={'never' if lifetime_s == inf else lifetime_s}"] if lifetime_s else []
        if self.dice.chance(0.35):
            grace_s = None if lifetime_s and self.dice.chance(0.7) else grace_s
            self.command("token", "extend", name, *options, *([] if grace_s is None else [f"--grace={grace_s}"]))
            secrets.extend(now, lifetime_s, grace_s)
        elif secrets.current not in secrets.valid(now) and not lifetime_s:
            self.command("token", "rotate", name, code=Refused("BadRequest"))
        else:
            rotated = self.command("token", "rotate", name, *options, f"--grace={grace_s}", "-o", "json")
            secrets.rotate(now, rotated.json["token"], lifetime_s, grace_s)

    def _try_secrets(self, name: str, secrets: Secrets, after_s: float) -> None:
        self._wait_until_clear(secrets, after_s)
        for secret in secrets.ends:
            is_valid = secret in secrets.valid(self.environment.now())
            code = 0 if is_valid else Refused("NotAllowed")
            result = self.command("token", "whoami", "-o", "json", code=code, KVSTORE_TOKEN=secret)
            if is_valid:
                identity = result.json["name"], result.json["allow"], result.json["offline"]
                require(
                    identity == (name, [f"read:{self.store.namespace}a/b/"], "1h"),
                    "a secret has a wrong identity",
                    identity,
                )

    def _wait_until_clear(self, secrets: Secrets, wait_s: float) -> None:
        """Wait, and then go on waiting until no secret is about to end or has just ended."""
        self.settle(wait_s)
        while any(abs(end - self.environment.now()) < 0.5 for end in secrets.ends.values()):
            self.settle(0.5)
