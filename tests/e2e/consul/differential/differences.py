"""Lists every difference from Consul 1.7.3 that the test tolerates. docs/guides/consul.md describes the main ones.

Each function recognises one difference, removes only that difference from the responses, and returns True if it did.
Whatever is left must be equal. JSON is compared after parsing, because a development agent indents it.
"""

import re
from collections.abc import Callable
from dataclasses import dataclass

from tests.e2e.consul.differential.pairing import INDEX_HEADER, Pairing, errors_of, objects_of
from tests.e2e.consul.differential.steps import Reply, Step


@dataclass
class Exchange:
    """A request and both responses."""

    step: Step
    consul: Reply
    gateway: Reply
    known: Pairing

    def accept(self, kind: str, consul: tuple[int, ...], gateway: int, beginning: bytes | tuple[bytes, ...]) -> bool:
        """Treat the responses as equal if the step has this kind, and the statuses and the gateway's error match."""
        if (self.step.kind, self.gateway.status) != (kind, gateway) or self.consul.status not in consul:
            return False
        return self.gateway.body.startswith(beginning) and self.ignore_responses()

    def ignore_responses(self) -> bool:
        """Leave nothing to compare, and return True."""
        self.consul = self.gateway = Reply(self.consul.status, {}, b"")
        return True


TOLERATED: list[Callable[[Exchange], bool]] = []


def tolerated(difference: Callable[[Exchange], bool]) -> Callable[[Exchange], bool]:
    """Add a difference to the list."""
    TOLERATED.append(difference)
    return difference


# -- requests that are rejected ----------------------------------------------------------------------------------


@tolerated
def malformed_request_gets_400_with_another_text(exchange: Exchange) -> bool:
    """Consul responds to some malformed parameters with 500, which clients would retry."""
    return exchange.accept("malformed", (400, 500), 400, (b"Invalid ", b"Conflicting flags", b"Failed to parse body"))


@tolerated
def malformed_session_id_has_another_text(exchange: Exchange) -> bool:
    """Consul says "failed session lookup" if a session id is not a UUID."""
    return exchange.accept("malformed session", (500,), 500, b"invalid session")


@tolerated
def too_large_body_has_a_shorter_text(exchange: Exchange) -> bool:
    """Consul adds a link to its manual."""
    return exchange.accept("too large", (413,), 413, b"Request body(524289 bytes) too large")


@tolerated
def other_datacenter_has_a_longer_text(exchange: Exchange) -> bool:
    """The gateway adds the reason."""
    return exchange.accept("other datacenter", (500,), 500, b"No path to datacenter")


@tolerated
def session_with_health_check_or_other_node_gets_501(exchange: Exchange) -> bool:
    """Consul looks for the check or the node in its catalog."""
    return any(exchange.accept(kind, (500,), 501, b"Not supported") for kind in ("health check", "other node"))


@tolerated
def state_prefix_gets_403(exchange: Exchange) -> bool:
    """The gateway stores its sessions below _consul/."""
    return exchange.accept("state prefix", (404,), 403, b"Permission denied")


@tolerated
def key_must_be_utf8_without_nul_and_at_most_1024_bytes(exchange: Exchange) -> bool:
    """Consul accepts any bytes as a key."""
    return exchange.accept("impossible key", (404, 409), 400, b"Invalid ")


@tolerated
def tree_verbs_get_501(exchange: Exchange) -> bool:
    """The verbs get-tree and delete-tree could not be atomic."""
    return exchange.accept("tree verb", (200,), 501, b"Not supported")


@tolerated
def redirect_has_a_plain_text_body(exchange: Exchange) -> bool:
    """Consul sends a link in HTML, or no body. The Location header must be equal."""
    if not exchange.consul.status == exchange.gateway.status == 301:
        return False
    for reply in (exchange.consul, exchange.gateway):
        reply.body = b""
        reply.headers.pop("content-type", None)
    return True


# -- headers and sessions ----------------------------------------------------------------------------------------


@tolerated
def reads_report_their_consistency_mode(exchange: Exchange) -> bool:
    """Consul sends X-Consul-Effective-Consistency only for other routes."""
    mode = next((name for name in ("stale", "consistent") if name in exchange.step.parameters), "leader")
    name = "x-consul-effective-consistency"
    if name in exchange.consul.headers or exchange.gateway.headers.get(name) != mode:
        return False
    del exchange.gateway.headers[name]
    return True


@tolerated
def raw_value_is_always_plain_text(exchange: Exchange) -> bool:
    """Consul 1.7.3 guesses the content type from the value, so a browser could run a value as a page."""
    guessed = exchange.consul.headers.get("content-type")
    if exchange.step.kind != "raw" or exchange.gateway.headers.get("content-type") in (guessed, None):
        return False
    exchange.consul.headers["content-type"] = "text/plain; charset=utf-8"
    return True


@tolerated
def missing_key_has_index_1(exchange: Exchange) -> bool:
    """Consul sends the index of the last change to any key."""
    if exchange.step.is_listing or exchange.consul.status != 404 or INDEX_HEADER not in exchange.consul.headers:
        return False
    exchange.consul.headers[INDEX_HEADER] = "1"
    return True


@tolerated
def node_checks_are_empty(exchange: Exchange) -> bool:
    """The gateway does not run Consul's default health check."""
    sessions = [item for item in objects_of(exchange.step, exchange.consul) if item.get("NodeChecks") == ["serfHealth"]]
    for session in sessions:
        session["NodeChecks"] = []
    return bool(sessions)


# -- transactions ------------------------------------------------------------------------------------------------


@tolerated
def get_or_empty_works(exchange: Exchange) -> bool:
    """Only later releases of Consul have this verb."""
    empty = {"LockIndex": 0, "Key": "unused", "Flags": 0, "Value": None, "CreateIndex": 0, "ModifyIndex": 0}
    if (exchange.step.kind, exchange.consul.status) != ("get-or-empty", 409):
        return False
    return objects_of(exchange.step, exchange.gateway) == [empty] and exchange.ignore_responses()


@tolerated
def unchanged_write_in_txn_returns_the_kept_index(exchange: Exchange) -> bool:
    """Consul 1.7.3 keeps the key's ModifyIndex too, but returns another one. Later releases return the kept index."""
    if exchange.step.kind != "txn":
        return False
    without_result = ("delete", "delete-cas", "check-not-exists")
    verbs = [operation["Verb"] for operation in exchange.step.operations if operation["Verb"] not in without_result]
    results = objects_of(exchange.step, exchange.consul), objects_of(exchange.step, exchange.gateway)
    is_found = False
    for verb, consul, gateway in zip(verbs, *results, strict=False):
        if verb in ("set", "cas", "lock") and consul["Key"] in exchange.known.entries:
            kept = exchange.known.indexes[consul["Key"]][-1]
            if gateway["ModifyIndex"] == kept.gateway and consul["ModifyIndex"] != kept.consul:
                consul["ModifyIndex"] = kept.consul
                is_found = True
    return is_found


@tolerated
def failed_index_check_cannot_name_an_uncommitted_index(exchange: Exchange) -> bool:
    """The gateway says "(this transaction)" if an earlier operation of the transaction has written the key."""
    is_found = False
    for consul, gateway in zip(errors_of(exchange.consul), errors_of(exchange.gateway), strict=False):
        if "index (this transaction) !=" in gateway["What"] and (index := re.search(r"(\d+) != \d+$", consul["What"])):
            known = exchange.known.indexes[exchange.step.operations[consul["OpIndex"]]["Key"]]
            if not known or int(index[1]) > known[-1].consul:
                consul["What"] = consul["What"].replace(f"index {index[1]} !=", "index (this transaction) !=")
                is_found = True
    return is_found
