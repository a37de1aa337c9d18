"""Generates the OpenAPI schemas of JSON request bodies from the msgspec structs that validate those bodies.

A field is described with `documented()` of parsing/json_bodies.py. If a handler checks a rule by hand to give a better
error message, the field states that rule there as a schema keyword, which does not affect decoding. msgspec ignores an
extra keyword that it generates itself, such as `type`. To replace one, put it under the key `override`.
"""

from typing import Annotated, Any

import msgspec
from msgspec import Meta

from kvstore.api.bodies.comparisons import CompareBody
from kvstore.api.bodies.copy_state import Mark, TokenMark
from kvstore.api.bodies.operation_json import BatchOperation, TxnBody, TxnComparison, TxnOperation
from kvstore.api.bodies.shared_calls import CALLS_MAX, Call
from kvstore.cluster.model.snapshot_bodies import RestorePart
from kvstore.cluster.model.snapshot_entries import SnapshotEntry
from kvstore.server.http.handlers.admin import membership
from kvstore.server.http.handlers.admin.snapshots import SnapshotPageBody
from kvstore.server.http.handlers.admin.tokens import ExtendTokenBody, NewTokenBody, RotateTokenBody
from kvstore.server.http.handlers.copies import MarkBody, SourceRecordBody
from kvstore.server.http.handlers.history import PolicyBody, PolicyUpdateBody
from kvstore.server.http.handlers.multi_key.batch_parsing import RawBatchBody
from kvstore.server.http.handlers.streams.watch_progress import ProgressBody
from kvstore.server.http.parsing.lock_bodies import AcquireBody, BreakBody, CampaignBody, ProposalBody, TokenBody

BODY_TYPES: dict[str, Any] = {
    "Batch": RawBatchBody,
    "Operation": BatchOperation,
    "Txn": TxnBody,
    "Comparison": TxnComparison,
    "TxnOperation": TxnOperation,
    "Calls": Annotated[list[Call], Meta(min_length=1, max_length=CALLS_MAX)],
    "Call": Call,
    "WatchCompare": CompareBody,
    "WatchProgress": ProgressBody,
    "Acquire": AcquireBody,
    "Campaign": CampaignBody,
    "Token": TokenBody,
    "Break": BreakBody,
    "Proposal": ProposalBody,
    "Join": membership.JoinBody,
    "Leave": membership.LeaveBody,
    "Replace": membership.ReplaceBody,
    "Address": membership.AddressBody,
    "Zone": membership.ZoneBody,
    "Replicas": membership.ReplicasBody,
    "Commit": membership.CommitBody,
    "Recover": membership.RecoverBody,
    "SnapshotPage": SnapshotPageBody,
    "RestorePart": RestorePart,
    "SnapshotEntry": SnapshotEntry,
    "NewToken": NewTokenBody,
    "TokenExtension": ExtendTokenBody,
    "TokenRotation": RotateTokenBody,
    "NewPolicy": PolicyBody,
    "PolicyUpdate": PolicyUpdateBody,
    "CopyMark": MarkBody,
    "TokenMark": TokenMark,
    "Mark": Mark,
    "CopySource": SourceRecordBody,
}
"""Maps each OpenAPI schema name to the Python type of a request body, or of a struct nested in a body.

Generated API clients use these names, so a name must stay the same when its Python class is renamed.
"""
_REF_PREFIX = "#/components/schemas/"


def request_body_schemas() -> dict[str, Any]:
    """Return the JSON Schema of every type in BODY_TYPES, for `components.schemas` of the OpenAPI document."""
    schemas, by_class = msgspec.json.schema_components(BODY_TYPES.values(), ref_template="{name}")
    by_name = dict(zip(BODY_TYPES, schemas, strict=True))
    refs = {schema["$ref"]: _REF_PREFIX + name for name, schema in by_name.items() if "$ref" in schema}
    for schema in by_class.values():  # class names and docstrings are not meant for users of the API
        schema.pop("title")
        schema.pop("description", None)
        for field in schema.get("properties", {}).values():
            field.pop("default", None)  # Some generators make a field that has a default required.
    return {
        name: _to_openapi(by_class[schema["$ref"]] if "$ref" in schema else schema, refs)
        for name, schema in by_name.items()
    }


def _to_openapi(schema: Any, refs: dict[str, str]) -> Any:
    """Return a copy of a generated JSON Schema for OpenAPI: apply its `override` keywords, and rename its references.

    The references use the public schema names instead of Python class names.
    """
    if isinstance(schema, list):
        return [_to_openapi(item, refs) for item in schema]
    if not isinstance(schema, dict):
        return schema
    converted = {keyword: _to_openapi(value, refs) for keyword, value in schema.items()}
    converted |= converted.pop("override", {})
    if "$ref" in schema and not schema["$ref"].startswith(_REF_PREFIX):
        converted["$ref"] = refs[schema["$ref"]]
    if schema.get("contentEncoding") == "base64":
        converted["format"] = "byte"  # many OpenAPI tools know only this older keyword
    return converted
