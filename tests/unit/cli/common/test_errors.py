"""Tests of the exit codes and the advice that the command line gives for errors."""

from kvstore import errors
from kvstore.backends.cluster.encoding.responses import error_of_fields
from kvstore.cli.common.errors import ExitCode, advice_for, exit_code_of
from kvstore.errors import NoNodeReachable
from kvstore.server.http.responses.problems import CODES


def leaf_error_classes(kind: type[errors.KvstoreError] = errors.KvstoreError) -> set[type[errors.KvstoreError]]:
    subclasses = [subclass for subclass in kind.__subclasses__() if subclass.__module__ == errors.__name__]
    return set().union(*map(leaf_error_classes, subclasses)) if subclasses else {kind}


def test_every_public_error_class_has_the_expected_exit_code() -> None:
    codes = {kind.__name__: int(exit_code_of(kind("message"))) for kind in leaf_error_classes()}
    assert codes == {
        "NoNodeReachable": 8,
        "NeedsStrong": 2,
        "BadFence": 2,
        "TooLarge": 2,
        "Unsupported": 2,
        "NotAllowed": 7,
        "VersionLost": 5,
        "QuotaExceeded": 5,
        "Overloaded": 5,
        "DiskFull": 5,
        "VersionMismatch": 4,
        "Exists": 4,
        "ValueMismatch": 4,
        "NotFound": 4,
        "NotANumber": 4,
        "OutOfRange": 4,
        "NotAnObject": 4,
        "Fenced": 4,
        "LockHeld": 4,
        "LockLost": 4,
        "OutcomeUnknown": 6,
        "ReadTimedOut": 6,
    }


def test_every_http_error_code_has_the_expected_exit_code() -> None:
    result_by_code = {code: error_of_fields(status, {"code": code}, {}, False) for code, (status, _) in CODES.items()}
    exits = {code: int(exit_code_of(error)) for code, error in result_by_code.items() if error.status != 500}
    by_status = {400: 2, 401: 7, 403: 7, 408: 5, 409: 4, 410: 4, 412: 4, 429: 7, 503: 5, 504: 6, 505: 6, 507: 5}
    by_code = {"not-found": 3, "no-value": 4, "version-lost": 5, "rate-limited": 5, "quota-exceeded": 5}
    by_code["result-erased"] = 6
    assert exits == {code: by_status.get(result_by_code[code].status or 0, 2) for code in exits} | by_code


def test_unknown_path_is_not_reported_as_a_missing_key() -> None:
    """Every released node sends this text, and only the text distinguishes an unknown path from a missing key."""
    problem = {"code": "not-found", "detail": "Nothing is served under this path; see /openapi.json."}
    error = error_of_fields(404, problem, {}, True)
    assert exit_code_of(error) == ExitCode.USAGE
    assert "upgrade all nodes" in advice_for(error)


def test_advice_to_start_nodes_depends_on_the_cause_and_not_on_the_message() -> None:
    assert "kvstore dev" in advice_for(NoNodeReachable("http://TLS-certificate-host: Connection refused"))
    assert advice_for(NoNodeReachable("rejected", connection_problem="certificate")) == ""
