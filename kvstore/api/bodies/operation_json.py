"""The JSON form of the operations in a batch or a transaction.

The server validates requests with these structs, the client encodes requests with them, `kvstore txn` reads its input
with them, and the OpenAPI schemas are generated from them. The `description` of a field is therefore user
documentation, and `{"use": NAME}` refers to a shared schema under `parts` in kvstore/server/http/openapi.json.
"""

from typing import TYPE_CHECKING, Annotated, Any, Literal

from msgspec import UNSET, Meta, Struct, UnsetType, defstruct

from kvstore.api.operations import INCR, OPERATIONS


class BatchOperation(Struct, forbid_unknown_fields=True, gc=False):
    """One operation in a batch.

    Do not change the order of the fields. A node computes the idempotency fingerprint of a batch from the bytes of the
    request body, so every release of the client must encode a batch in the same way.
    """

    op: Annotated[
        Literal["get", "put", "delete", "incr", "append", "patch"],
        Meta(description="`get`, `put`, `delete`, `incr`, `append` or `patch`."),
    ]
    key: Annotated[str, Meta(description="The key as plain text, not percent-encoded.")]
    ttl: Annotated[str | UnsetType, Meta(extra_json_schema={"use": "time to live"})] = UNSET
    value: Annotated[str | UnsetType, Meta(description="The value to write, or the JSON of a patch, as text.")] = UNSET
    value_base64: Annotated[
        str | UnsetType, Meta(description="The value to write, in base64. Use it instead of `value` for binary data.")
    ] = UNSET
    content_type: Annotated[str | UnsetType, Meta(description="The media type to store with the value.")] = UNSET
    if_match: Annotated[
        str | UnsetType,
        Meta(description="Write only if the key has this version (ETag quotes are optional). `*` matches any."),
    ] = UNSET
    create: Annotated[bool | UnsetType, Meta(description="If true, write only if the key does not exist.")] = UNSET
    fence: Annotated[
        str | UnsetType,
        Meta(
            description="A fencing token as `LOCK=FENCE`, like the `KV-Fence` header. A get can have one too.",
            extra_json_schema={"use": "fence text"},
        ),
    ] = UNSET
    by: Annotated[int | UnsetType, Meta(description=INCR.integers["by"])] = UNSET
    min: Annotated[int | UnsetType, Meta(description=INCR.integers["min"])] = UNSET
    max: Annotated[int | UnsetType, Meta(description=INCR.integers["max"])] = UNSET


class _TxnOptions(BatchOperation):
    """The fields of an operation in a transaction that do not come from the table of operations."""

    ttl: Annotated[
        str | UnsetType,
        Meta(description="The time to live, such as `30s` or `7d`. A touch requires it, and also accepts `never`."),
    ] = UNSET
    keep_ttl: Annotated[
        bool | UnsetType, Meta(description="For a put or getset: keep the expiry time of the value that is replaced.")
    ] = UNSET


def _fields_from_table() -> list[Any]:
    """Return the field `op` and the integer fields of an operation in a transaction, in the form of defstruct()."""
    *others, last = (f"`{name}`" for name in OPERATIONS)
    fields: list[Any] = [("op", Annotated[Literal[*OPERATIONS], Meta(description=f"{', '.join(others)} or {last}.")])]
    for name in dict.fromkeys(name for spec in OPERATIONS.values() for name in spec.integers):
        description = " ".join(spec.integers[name] for spec in OPERATIONS.values() if name in spec.integers)
        fields.append((name, Annotated[int | UnsetType, Meta(description=description)], UNSET))
    return fields


if TYPE_CHECKING:
    TxnOperation = _TxnOptions
else:
    TxnOperation = defstruct("TxnOperation", _fields_from_table(), bases=(_TxnOptions,), module=__name__)


class TxnComparison(Struct, forbid_unknown_fields=True):
    """A condition on one key that must hold for a transaction to be applied."""

    key: Annotated[
        str, Meta(description="The key to check. Give exactly one of `version`, `exists`, `value` and `value_base64`.")
    ]
    version: Annotated[
        str | UnsetType | None, Meta(description="The version that the key must have, or null if it must not exist.")
    ] = UNSET
    exists: Annotated[bool | UnsetType, Meta(description="True if the key must exist, false if it must not.")] = UNSET
    value: Annotated[str | UnsetType, Meta(description="The value that the key must have, as text.")] = UNSET
    value_base64: Annotated[str | UnsetType, Meta(description="The value that the key must have, in base64.")] = UNSET


class BatchBody(Struct, forbid_unknown_fields=True):
    """The body of POST /v1/batch."""

    operations: list[BatchOperation]


class TxnBody(Struct, forbid_unknown_fields=True):
    """The body of POST /v1/txn."""

    compare: tuple[TxnComparison, ...] = ()
    operations: tuple[TxnOperation, ...] = ()
