"""Parses the bodies and headers of requests for locks, elections and votes.

A lock token is a secret. An error message therefore never quotes a token, or any part of a body except field names.
"""

import re
import secrets
from functools import lru_cache
from typing import Annotated, Any

from msgspec import UNSET, Meta, Raw, Struct, UnsetType, field
from multidict import istr

from kvstore.api.rules import validation
from kvstore.cluster.model.locks.state import PERMITS_MAX
from kvstore.cluster.model.locks.vote import VALUE_BYTES_MAX, Proposal
from kvstore.server.http.parsing.json_bodies import decode_json, decode_strictly, documented
from kvstore.server.http.parsing.media_types import reject_content_encoding, require_json
from kvstore.server.http.parsing.parameters import duration_ms
from kvstore.server.http.request_types import Headers
from kvstore.server.http.responses.problems import Problem

LOCK_BODY_BYTES_MAX = 4_096
"""The size limit of a lock request's body: about twice the longest owner name with every byte escaped."""
VOTE_BODY_BYTES_MAX = VALUE_BYTES_MAX + LOCK_BODY_BYTES_MAX
DEFAULT_TTL = "10s"
"""The default lease duration of a lock. It is long enough to survive a pause of the holder's process, and short enough
that others do not wait long after the holder crashes.
"""

KV_LOCK_TOKEN = istr("KV-Lock-Token")
KV_NEW_TOKEN = istr("KV-New-Token")
KV_WAITED = istr("KV-Waited")
TOKEN_BYTES = 24
"""The random bytes in a lock token that the node generates. 192 bits cannot be guessed."""
_NEW_TOKEN = re.compile("[0-9a-f]{32,256}")
_SEND_TOKEN = "send the lease's token in the KV-Lock-Token header, or in the field `token` of a JSON body"


class LeaseRequest(Struct, frozen=True, gc=False):
    """The validated body of a request to acquire a lock or to campaign in an election."""

    owner: str
    ttl_ms: int
    wait_s: float
    permits: int


class AcquireBody(Struct, forbid_unknown_fields=True):
    """The body of POST /v1/locks/{name}."""

    owner: Annotated[
        str, documented("A name for the holder that is shown to other clients, up to 256 bytes.", use="owner")
    ]
    ttl: Annotated[Any, documented(use="lease")] = DEFAULT_TTL
    wait: Annotated[Any, documented(use="wait")] = "0"
    permits: Annotated[
        float,
        documented(
            f"How many clients may hold the lock at the same time, from 1 to {PERMITS_MAX}. The default is "
            "1. The first client to acquire the lock sets the number of permits.",
            override={"type": "integer"},
            minimum=1,
            maximum=PERMITS_MAX,
        ),
    ] = 1
    """How many clients may hold the lock at once. The type is float because JSON Schema counts 2.0 as an integer."""


class CampaignBody(Struct, forbid_unknown_fields=True):
    """The body of POST /v1/elections/{name}."""

    candidate: Annotated[str, documented("The name of the candidate that wants to lead, up to 256 bytes.", use="owner")]
    ttl: Annotated[Any, documented(use="lease")] = DEFAULT_TTL
    wait: Annotated[Any, documented(use="wait")] = "0"


class TokenBody(Struct, forbid_unknown_fields=True):
    """The body of a request that renews or releases the lease of a lock or an election."""

    token: Annotated[
        str | UnsetType, documented("The lock token, as an alternative to the `KV-Lock-Token` header.", use="token")
    ] = UNSET


class BreakBody(Struct, forbid_unknown_fields=True):
    """The body of POST /v1/break-lock/{name}."""

    fences: Annotated[
        list[Annotated[int, Meta(ge=0, le=2**63 - 1)]],
        Meta(
            max_length=PERMITS_MAX,
            description="The fencing tokens of the holders to remove. An empty list changes nothing.",
        ),
    ]


class ProposalBody(Struct, forbid_unknown_fields=True):
    """The body of POST /v1/votes/{name}."""

    candidate: Annotated[str, documented("The proposed winner of the vote, up to 256 bytes.", use="owner")]
    # msgspec cannot put a Raw default into a schema.
    value: Annotated[Raw, documented(use="vote value")] = field(default_factory=lambda: Raw(b"null"))
    ttl: Annotated[
        Any,
        documented(
            "How long the decision lasts if this proposal wins, from `100ms` to ten years. The vote is then undecided "
            "again. By default the decision is permanent.",
            use="time to live",
        ),
    ] = UNSET


@lru_cache(256)  # A client sends the same body for all its locks, unless it has to wait.
def parse_acquire(body: bytes) -> LeaseRequest:
    """Parse the body of a request to acquire a lock: `{"owner", "ttl", "wait", "permits"}`. Raises BadRequest."""
    fields = decode_strictly(body, AcquireBody)
    return _lease_request(validation.owner("owner", fields.owner), fields.ttl, fields.wait, fields.permits)


def parse_campaign(body: bytes) -> LeaseRequest:
    """Parse the body of a request to campaign in an election: `{"candidate", "ttl", "wait"}`. Raises BadRequest."""
    fields = decode_strictly(body, CampaignBody)
    return _lease_request(validation.owner("candidate", fields.candidate), fields.ttl, fields.wait, 1)


def parse_token(headers: Headers, body: bytes) -> str:
    """Return the lock token of a renewal or a release, from the KV-Lock-Token header or the body `{"token"}`.

    A request may have the same token in both. Raises BadRequest or Problem.
    """
    tokens = [validation.token(token, KV_LOCK_TOKEN) for token in headers.getall(KV_LOCK_TOKEN, ())]
    if len(tokens) > 1:
        raise validation.invalid_parameter(KV_LOCK_TOKEN, "the header occurs more than once")
    if body:
        require_json(headers)
        reject_content_encoding(headers)
        if (token := decode_strictly(body, TokenBody).token) is not UNSET:
            tokens.append(validation.token(token))
        elif not tokens:
            raise Problem("bad-json", f"Invalid request body: the field `token` is missing; {_SEND_TOKEN}.")
    if not tokens:
        raise validation.invalid_parameter(KV_LOCK_TOKEN, f"the header is missing; {_SEND_TOKEN}")
    if tokens[0] != tokens[-1]:
        raise validation.invalid_parameter(
            KV_LOCK_TOKEN, "the header and the body's field `token` have different lock tokens; send only one of them"
        )
    return tokens[0]


def parse_break(body: bytes) -> list[int]:
    """Return the fencing tokens from the body of a request to break a lock: `{"fences"}`. Raises BadRequest."""
    return decode_strictly(body, BreakBody).fences


def parse_proposal(body: bytes) -> tuple[Proposal, int]:
    """Parse `{"candidate", "value", "ttl"}`, and return the proposal and its TTL in milliseconds, or 0 for none.

    The value is kept verbatim. Raises BadRequest.
    """
    fields = decode_strictly(body, ProposalBody)
    decode_json(fields.value, object)  # msgspec only skips over a Raw field. An undecodable value must not win a vote.
    ttl_ms = 0 if fields.ttl is UNSET else validation.ttl_ms(duration_ms("ttl", fields.ttl))
    return validation.proposal(validation.owner("candidate", fields.candidate), bytes(fields.value)), ttl_ms


def new_token(headers: Headers) -> str:
    """Return the token for a new lease: the client's KV-New-Token header, or a random token. Raises BadRequest."""
    if (tokens := headers.getall(KV_NEW_TOKEN, None)) is None:
        return secrets.token_hex(TOKEN_BYTES)
    if len(tokens) != 1 or not _NEW_TOKEN.fullmatch(tokens[0]):
        raise validation.invalid_parameter(
            KV_NEW_TOKEN, "send exactly one lock token of 32 to 256 random lowercase hexadecimal digits"
        )
    return tokens[0]


def waited_s(headers: Headers) -> float:
    """Return how long the client has waited for the lock in earlier requests. Raises BadRequest."""
    if (values := headers.getall(KV_WAITED, None)) is None:
        return 0.0
    if len(values) != 1:
        raise validation.invalid_parameter(KV_WAITED, "send this header only once")
    return duration_ms(KV_WAITED, values[0]) / 1000


def _lease_request(owner: str, ttl: object, wait: object, permits: float) -> LeaseRequest:
    ttl_ms = validation.lease_ms(duration_ms("ttl", ttl))
    wait_s = 0.0 if wait == "0" else validation.wait_s(duration_ms("wait", wait))
    return LeaseRequest(owner, ttl_ms, wait_s, validation.permits(permits))
