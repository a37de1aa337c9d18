"""Runs random steps against Consul and two gateways, compares the responses, and counts the outcomes."""

import re
from collections import Counter, deque
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from random import Random

from kvstore.cluster.model.keys import common_prefix_length
from tests.e2e.consul.differential.differences import TOLERATED, Exchange
from tests.e2e.consul.differential.generator import Generator, read_back
from tests.e2e.consul.differential.pairing import INDEX_HEADER, Mismatch, Pairing, errors_of, objects_of
from tests.e2e.consul.differential.steps import Connection, Pair, Reply, Step
from tests.support.consul_agent import NODE_NAME
from tests.support.consul_gateway import ConsulApi, GatewayProcess

STEPS_SHOWN = 40
REQUIRED_OUTCOMES = {
    *(f"{kind}: {status}" for kind in ("get", "raw", "keys", "recurse", "renew") for status in (200, 404)),
    *(f"{kind}: {result}" for kind in ("cas", "delete-cas", "acquire", "release") for result in (True, False)),
    *(f"{kind}: True" for kind in ("put", "delete", "delete recurse", "destroy")),
    *(f"{kind}: 200" for kind in ("info", "session list", "session node", "outdated index", "short wait", "txn")),
    *("acquire: 500", "acquire: lock-delay", "put: unchanged", "destroy: releases a key", "destroy: deletes a key"),
    *("txn: 409", "txn: repeats a key", "txn error: failed to lock key due to lock delay", "malformed: 400"),
    *(f"txn verb: {verb}" for verb in ("set", "cas", "get", "delete", "delete-cas", "lock", "unlock")),
    *("txn error: failed to set key, index is stale", "txn error: invalid session"),
    *(f"txn verb: check-{subject}" for subject in ("index", "session", "not-exists")),
}
"""A run that has not reached all of these outcomes has proved too little."""


class Run:
    """One seeded comparison. Both servers must start without keys and sessions."""

    def __init__(self, seed: int, consul: Connection, gateways: Sequence[Connection]) -> None:
        self.outcomes: Counter[str] = Counter()
        self.differences: Counter[str] = Counter({difference.__name__: 0 for difference in TOLERATED})
        self.requests = 0
        self._seed = seed
        self._steps = 0
        self._consul = consul
        self._gateways = gateways
        self._random = Random(seed)
        self._known = Pairing()
        self._generator = Generator(seed, self._known)
        self._history: deque[str] = deque(maxlen=STEPS_SHOWN)

    def step(self) -> None:
        """Send one random request, and then read what it may have changed. Raise Mismatch at a difference."""
        self._steps += 1
        step = self._generator.next_step()
        before = dict(self._known.entries)
        reply = self._exchange(step)
        for read in read_back(step):
            self._exchange(read)
        self.outcomes.update(self._outcomes_of(step, reply, before))

    def compare_final_state(self) -> None:
        """Compare all keys and all sessions."""
        self._exchange(Step("read back", "GET", "kv/", "", {"recurse": ""}))
        self._exchange(Step("session list", "GET", "session/list"))

    def missing_outcomes(self) -> list[str]:
        """Return the required outcomes that the run has not reached."""
        return sorted(REQUIRED_OUTCOMES - self.outcomes.keys())

    def _exchange(self, step: Step) -> Reply:
        number = self._random.randrange(len(self._gateways))
        self.requests += 1
        self._history.append(f"step {self._steps}, gateway {number}: {step}")
        responses = ""
        try:
            self._consul.send(step)
            self._gateways[number].send(step)
            exchange = Exchange(step, self._consul.receive(), self._gateways[number].receive(), self._known)
            responses = f"Consul:  {exchange.consul!s:.5000}\nGateway: {exchange.gateway!s:.5000}"
            self._history[-1] += f" -> {exchange.consul.status} {exchange.consul.body!r:.200}"
            self._compare(exchange)
        except Exception as error:
            history = "\n".join(self._history)
            summary = f"Seed {self._seed} failed at step {self._steps}: {type(error).__name__}: {error}"
            raise Mismatch(f"{summary}\nThe last requests, as sent to Consul:\n{history}\n{responses}") from error
        self._known.learn(step, exchange.consul)
        return exchange.consul

    def _compare(self, exchange: Exchange) -> None:
        self.differences.update(difference.__name__ for difference in TOLERATED if difference(exchange))
        step, consul, gateway = exchange.step, exchange.consul, exchange.gateway
        if consul.status != gateway.status:
            raise Mismatch("the statuses differ")
        self._translate_sessions(step, consul, gateway)
        self._translate_index_header(step, consul, gateway)
        self._translate_errors(step, gateway)
        for expected, actual in zip(objects_of(step, consul), objects_of(step, gateway), strict=False):
            if (name := expected.get("Key") or expected["ID"]) == (actual.get("Key") or actual["ID"]):
                self._known.pair_indexes(name, expected, actual)
        if (wanted := repr(consul.body)) != (got := repr(gateway.body)):  # Unlike ==, this tells 1 from true.
            start = max(0, common_prefix_length(wanted, got) - 100)
            raise Mismatch(
                f"the bodies differ: Consul has {wanted[start:]:.300}, and the gateway has {got[start:]:.300}"
            )
        if consul.headers != gateway.headers:
            raise Mismatch("the headers differ")

    def _translate_sessions(self, step: Step, consul: Reply, gateway: Reply) -> None:
        """Replace the gateway's session ids with Consul's."""
        if step.route == "session/create" and consul.status == 200:
            session = Pair(consul.body["ID"], gateway.body["ID"])
            self._known.add_session(session, step.kind)
        is_session_list = step.route.startswith("session/") and isinstance(gateway.body, list)
        if is_session_list and gateway.body != sorted(gateway.body, key=lambda session: session["ID"]):
            raise Mismatch("the sessions are not ordered by id")
        gateway.body = self._known.with_consul_ids(gateway.body)
        if is_session_list:
            gateway.body.sort(key=lambda session: session["ID"])

    def _translate_index_header(self, step: Step, consul: Reply, gateway: Reply) -> None:
        """Check X-Consul-Index, and replace the gateway's value with Consul's."""
        if INDEX_HEADER not in consul.headers or INDEX_HEADER not in gateway.headers:
            return
        index = Pair(int(consul.headers[INDEX_HEADER]), int(gateway.headers[INDEX_HEADER]))
        if step.is_listing:
            self._known.check_listing_index(step, consul, gateway)
        elif consul.status != 200:
            return
        elif step.kind == "raw":
            if index != self._known.indexes[step.target][-1]:
                raise Mismatch("X-Consul-Index is not the key's latest ModifyIndex")
        elif index.gateway != gateway.body[0]["ModifyIndex"]:
            raise Mismatch("X-Consul-Index is not the key's ModifyIndex")
        gateway.headers[INDEX_HEADER] = consul.headers[INDEX_HEADER]

    def _translate_errors(self, step: Step, gateway: Reply) -> None:
        """Replace the gateway's indexes in the errors of a transaction with Consul's."""
        for error in errors_of(gateway):
            text, separator, indexes = error["What"].partition("current modify index")
            for pair in self._known.indexes[step.operations[error["OpIndex"]]["Key"]] if separator else ():
                if str(pair.gateway) in indexes:
                    indexes = re.sub(rf"\b{pair.gateway}\b", str(pair.consul), indexes)
            error["What"] = text + separator + indexes

    def _outcomes_of(self, step: Step, reply: Reply, before: dict[str, dict[str, object]]) -> Iterator[str]:
        after = self._known.entries
        yield f"{step.kind}: {reply.body if isinstance(reply.body, bool) else reply.status}"
        if step.kind == "acquire" and step.target in self._known.delayed and reply.body is False:
            yield "acquire: lock-delay"
        if step.kind in ("put", "cas", "acquire") and reply.body is True and before == after:
            yield f"{step.kind}: unchanged"
        if step.kind == "destroy":
            changed = [key for key in before if before[key] != after.get(key)]
            yield from (f"destroy: {'releases' if key in after else 'deletes'} a key" for key in changed)
        if step.kind == "txn" and reply.status == 200:
            yield from {f"txn verb: {operation['Verb']}" for operation in step.operations}
            if len({operation["Key"] for operation in step.operations}) < len(step.operations):
                yield "txn: repeats a key"
        for error in errors_of(reply):
            yield "txn error: " + re.sub(r' "(\\.|[^"\\])*"|, current .*', "", error["What"])


@contextmanager
def start_run(seed: int, consul: ConsulApi, endpoints: Sequence[str]) -> Iterator[Run]:
    """Empty Consul, start two gateways on an empty store, and yield a run."""
    for session in consul.get("session/list").json():
        consul.put(f"session/destroy/{session['ID']}")
    consul.send("DELETE", "kv/?recurse").json()
    with ExitStack() as stack:
        gateways = [stack.enter_context(GatewayProcess(endpoints, "--node-name", NODE_NAME)) for _ in range(2)]
        connections = [stack.enter_context(closing(Connection("gateway", gateway.port))) for gateway in gateways]
        yield Run(seed, stack.enter_context(closing(Connection("consul", consul.port))), connections)
