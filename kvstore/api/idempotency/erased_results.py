"""The error that a retry gets in place of a stored result whose value was erased from its key's history."""

from kvstore.errors import OutcomeUnknown


def result_erased(key: str) -> OutcomeUnknown:
    detail = (
        "Result erased: the first request with this idempotency key succeeded, but the value that it returned has "
        "since been erased. Nothing was done again. Read the key to get its current value."
    )
    return OutcomeUnknown(detail, code="result-erased", key=key)
