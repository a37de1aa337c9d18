"""Reads and writes the pinned files, and compares the current facts with the pinned ones.

A fact is a short statement about a subject, such as "status 200" about "GET /livez". Two kinds are never pinned: "?X"
says that X is empty at the moment, so that its contents cannot be compared, and "!TEXT" explains a failure.
"""

import json
import os
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

PINNED = Path(__file__).with_name("pinned")
RELEASED_VERSIONS = {
    "4faefa2": "0.1.0",
    "4ccdb3c": "0.1.0",
    "c600f83": "0.2.0",
    "32bb0d1": "0.2.0",
    "f5cd2a7": "0.3.0",
    "d637f23": "0.4.0",
    "ac93259": "0.5.0",
    "5c0f149": "0.6.0",
    "948b689": "0.7.0",
}
"""The version that each pinned commit reports."""
PREVIOUS_RELEASE = list(RELEASED_VERSIONS)[-1]
"""The commit whose names and facts are pinned."""
WITHDRAWN: tuple[str, ...] = ()
"""The starts of the pinned facts that were ended on purpose. The changelog gives the upgrade step for each."""
Facts = dict[str, list[str]]


def read_pins(path: Path) -> Any:
    return json.loads(path.read_text("utf-8"))


def write_pins(path: Path, sections: Mapping[str, Mapping[str, object]]) -> None:
    """Write JSON with one line for each subject."""
    blocks = []
    for section, subjects in sections.items():
        lines = ",\n".join(f"  {json.dumps(subject)}: {json.dumps(value)}" for subject, value in subjects.items())
        blocks.append(f" {json.dumps(section)}: {{\n{lines}\n }}")
    path.write_text("{\n" + ",\n".join(blocks) + "\n}\n", "utf-8")


def assert_pinned_facts_hold(section: str, facts: Facts) -> None:
    """Assert that `facts` includes everything that is pinned in this section."""
    if commit := os.environ.get("PIN_RELEASE"):
        _pin(PINNED / f"facts-{commit}.json", section, facts)
    pinned = read_pins(PINNED / f"facts-{commit or PREVIOUS_RELEASE}.json").get(section)
    assert pinned, f"the section {section!r} is not pinned"
    lost = list(_lost_facts(pinned, facts))
    assert not lost, "\n".join(lost)


def _lost_facts(pinned: Facts, current: Facts) -> Iterator[str]:
    for subject, expected in pinned.items():
        if subject not in current:
            yield f"{subject}: missing"
            continue
        found = set(current[subject])
        in_empty_field = tuple(fact[1:] + sign for fact in found if fact.startswith("?") for sign in " .[")
        excused = in_empty_field + WITHDRAWN
        if lost := [fact for fact in expected if fact not in found and not fact.startswith(excused)]:
            hints = sorted(fact for fact in found if fact.startswith(("status", "exit code", "!")))
            yield f"{subject}: no longer true: {lost}. Found: {hints}"


def _pin(path: Path, section: str, facts: Facts) -> None:
    sections = read_pins(path) if path.exists() else {}
    sections[section] = {
        subject: sorted(fact for fact in set(earlier) & set(facts.get(subject, ())) if fact[0] not in "?!")
        for subject, earlier in sorted(sections.get(section, facts).items())
    }
    write_pins(path, sections)
