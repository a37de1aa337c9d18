"""Checks that every public error has a column, or a reason for having none. `make lint` runs this module."""

import sys
from collections.abc import Iterator

from kvstore import errors
from kvstore.server.http.responses.problems import CODES
from tests.refusals.columns import COLUMNS

REASONS = {
    "error not-applied unavailable condition-failed": "These are base classes, whose subclasses give the reason.",
    "bad-request bad-key bad-json bad-fence needs-strong quorum-too-small quorum-too-large idempotency-key-reused": (
        "The request itself is invalid, so the refusal neither begins nor ends."
    ),
    "not-found method-not-allowed not-acceptable unsupported-media-type expectation-failed http-version": (
        "The client never sends such a request to a node of its own release."
    ),
    "version-mismatch exists value-mismatch no-value not-a-number out-of-range fenced lock-held lock-lost not-held": (
        "These answer a condition that the caller has set. The specification checks them."
    ),
    "not-an-object": "It concerns the value of a key, and never ends by itself. The specification checks it.",
    "unsupported not-yet-supported": "They need etcd or an older release, which cannot run in virtual time.",
    "version-lost": "Only a read with a session or `at_least` gets it, and it never ends.",
    "token-exists change-refused snapshot-gone": "They concern tokens, members and backups, which no row creates.",
    "result-erased": "Only a retry after an erasure gets it, and it never ends.",
    "history-loss": "Only a change of a policy gets it, and it never ends. The specification checks that.",
    "restore-refused restore-unfinished": "A restore begins only in an empty cluster, so before any other work.",
    "promoted": "Only a copy gets it, and must then stop for good. The specification checks that.",
    "too-many-attempts": "It replaces `unauthenticated` in a flood, and has the same class.",
    "slow-body": "It concerns one connection, and the client retries it like `overloaded`.",
    "internal": "Only a bug causes it. The client raises the same errors as for a broken connection.",
}
"""Why these error codes have no column."""


def omissions() -> Iterator[str]:
    public = {*errors.ERROR_CLASS_BY_CODE, *CODES}
    covered = {code for refusal in COLUMNS.values() for code in refusal.codes}
    explained = {code for codes in REASONS for code in codes.split()}
    for name, kind in vars(errors).items():
        if isinstance(kind, type) and issubclass(kind, errors.KvstoreError) and "code" not in vars(kind):
            public.add(name)
    for code in sorted(public - covered - explained):
        yield f"tests/refusals: the error {code} has no column. Add one in columns.py, or a reason in coverage.py."
    for code in sorted((covered | explained) - public):
        yield f"tests/refusals: {code} is named by a column or a reason, but is not a public error."
    for code in sorted(covered & explained):
        yield f"tests/refusals/coverage.py: the error {code} has a column, so remove its reason."


if __name__ == "__main__":
    sys.exit("\n".join(omissions()) or 0)
