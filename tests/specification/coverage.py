"""Checks that every public method has a rule, or a reason for having none. `make lint` runs this module."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Iterator

import kvstore
from tests.specification.machine import rules_of
from tests.specification.machines import AREAS, machine_class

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


if __name__ == "__main__":
    sys.exit("\n".join(omissions()) or 0)
