"""Checks that every public method has a rule, or a reason for having none, and that every `r` and `w` is tried.

`make lint` runs this module.
"""

import inspect
import sys
from collections.abc import Iterator

import kvstore
from kvstore.server.http.handlers.reference.document import build_document
from tests.contracts.released.facts import openapi_facts
from tests.contracts.released.names import commands, option_names, python_names
from tests.specification.machine import rules_of
from tests.specification.machines import AREAS, machine_class
from tests.specification.rules.quorums.calls import CALLS

CLASSES = ("Client", "Session", "Lock", "Election", "Observer", "Registration", "Mirror", "Watch")
"""The rules call the synchronous and the asynchronous form of each class."""
_SHARED_LEASE_METHODS = {
    "take": "acquire() and campaign() are its public names.",
    "give_back": "release() and resign() are its public names.",
    "leave": "It ends a `with` block, and differs from release() only in the errors that it hides.",
    "abandon": "Only the client calls it, when a holder is interrupted.",
    "until_lost": "It observes the client's own clock, and changes nothing in the store.",
}
REASONS = {
    **{f"{owner}.{name}": why for owner in ("Lock", "Election") for name, why in _SHARED_LEASE_METHODS.items()},
    "Mirror.begin": "Awaiting a mirror calls it.",
    "Client.namespace": "On the namespaced stores, every other rule runs through it.",
    "Watch.begin": "The first read of a watch calls it.",
}
"""Why these methods have no rule."""


def public_methods() -> set[str]:
    return {
        f"{owner}.{name}"
        for owner in CLASSES
        for form in (owner, f"Async{owner}")
        for name, _ in inspect.getmembers(getattr(kvstore, form), callable)
        if not name.startswith("_")
    }


def untried_quorums() -> list[tuple[str, str]]:
    """Return each method, command and route that takes `r` or `w` and is not tried with it, with that parameter."""
    taken = {(name, each[0]) for name, parameters in python_names().items() for each in parameters or ()}
    taken |= {(name, option.removeprefix("-")) for name, command in commands() for option in option_names(command)}
    for route, facts in openapi_facts(build_document(1 << 20, 3, 64)).items():
        taken |= {(route.removesuffix(" in /openapi.json"), fact.removeprefix("takes query:")) for fact in facts}
    tried = set()
    for call in CALLS:
        names = {"HTTP": call.route, "command": f"kvstore {call.method}"}
        tried.add((names.get(call.interface, f"{call.interface}.{call.method}"), call.parameter))
    # A load test makes no single call. tests/e2e/loadtests/test_workloads.py finds its `r` and `w` in a proxy's log.
    tried |= {("kvstore loadtest", "r"), ("kvstore loadtest", "w")}
    # The `r` and `w` of a policy are settings, which rules/consistency_policies.py tries.
    return sorted(each for each in taken - tried if each[1] in ("r", "w") and "policy" not in each[0].lower())


def omissions() -> Iterator[str]:
    public, covered = (
        public_methods(),
        {method for area in AREAS for rule in rules_of(machine_class(area)).values() for method in rule.methods},
    )
    for method in sorted(public - covered - REASONS.keys()):
        yield f"tests/specification: {method}() has no rule. Add one in rules/, or a reason in coverage.py."
    for method in sorted((covered | REASONS.keys()) - public):
        yield f"tests/specification: {method}() is named by a rule or a reason, but is not a public method."
    for method in sorted(covered & REASONS.keys()):
        yield f"tests/specification/coverage.py: {method}() has a rule, so remove its reason."
    for name, parameter in untried_quorums():
        yield f"tests/specification: `{parameter}` of {name} is never tried. Add a call to rules/quorums/calls.py."


if __name__ == "__main__":
    sys.exit("\n".join(omissions()) or 0)
