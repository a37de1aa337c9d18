"""Bodies of requests: how much of them is read, and for how long; which media types; JSON, and what it says of
locks."""

from __future__ import annotations

import asyncio
import io
import json
import math
import re
import secrets
from collections.abc import Callable
from functools import lru_cache
from typing import Annotated, Any, TypeVar

import msgspec
from aiohttp import hdrs
from aiohttp.web import BaseRequest
from msgspec import Meta, Raw, Struct
from multidict import CIMultiDictProxy, istr

from kvstore.api import validation
from kvstore.api.limits import BATCH_BYTES_MAX, DEFAULT_CONTENT_TYPE
from kvstore.cluster.model.locks.state import PERMITS_MAX
from kvstore.cluster.model.locks.vote import VALUE_BYTES_MAX, Proposal
from kvstore.server.http.parsing.json_outline import outline_of
from kvstore.server.http.parsing.parameters import duration_ms
from kvstore.server.http.responses.response import CONTINUE, Problem, overloaded

SMALL_BYTES = 64 << 10
"""No more than this costs hardly more than none."""


class BodyReader:
    """Reads bodies and counts the bytes of those in memory, until their Visit (dispatch.py) is over."""

    def __init__(self, bytes_max: int, timeout_s: float) -> None:
        """bytes_max: of all bodies together. timeout_s: for one body to arrive whole."""
        self._bytes_max = bytes_max
        self._timeout_s = timeout_s
        self.bytes_in_flight = 0
        self.bytes_expected = 0
        """Of those that are on their way. A client that never sends them takes nobody's room."""
        self.bytes_limit: Callable[[], float] = lambda: math.inf
        """What all of them may be now, for large bodies."""
        self.rejected = 0

    async def read(self, request: BaseRequest, limit: int) -> bytes:
        """The whole body, of at most `limit` bytes. Raises Problem too-large, slow-body, overloaded, bad-request."""
        limit = min(limit, max(self._bytes_max, BATCH_BYTES_MAX))  # a retry would never find room for more
        if request.content.is_eof() and hdrs.EXPECT not in request.headers:
            if request.content.total_bytes > limit:  # the body stays unread, so that a replay can still read it
                raise _too_large(limit)
            body = request.content.read_nowait()
            self.account_for(body, limit)
            return body
        return await self._read_slowly(request, limit)

    def account_for(self, body: bytes, limit: int) -> int:
        """Counts a body that came with its head, as small ones do: so many bytes. Raises Problem too-large or
        overloaded."""
        size = len(body)
        if size > limit:
            raise _too_large(limit)
        self._require_room(size, is_large=size > SMALL_BYTES)
        self.bytes_in_flight += size
        return size

    async def _read_slowly(self, request: BaseRequest, limit: int) -> bytes:
        declared = request.content_length
        if declared is not None and declared > limit:
            raise _too_large(limit)
        expected = min(limit, BATCH_BYTES_MAX) if declared is None else declared
        self._require_room(expected, is_large=expected > SMALL_BYTES)
        self.bytes_expected += expected
        try:
            _invite(request)
            async with asyncio.timeout(self._timeout_s):
                body = await self._collect(request, limit)
        except TimeoutError:
            raise Problem(
                "slow-body",
                f"The body did not arrive within {self._timeout_s:g} s; nothing was done. Send it again, faster.",
                close=True,
            ) from None
        except RuntimeError as error:  # aiohttp's word for it where the client had gone before
            if request.transport is not None:
                raise
            raise ConnectionResetError("the client has gone") from error
        finally:
            self.bytes_expected -= expected
        return body

    async def _collect(self, request: BaseRequest, limit: int) -> bytes:
        body = io.BytesIO()  # joining pieces would need the memory twice
        size = 0
        try:
            while piece := await request.content.readany():
                size += len(piece)
                if size > limit:
                    raise _too_large(limit)
                self._require_room(len(piece), is_large=False)
                self.bytes_in_flight += len(piece)
                body.write(piece)
        except BaseException:
            self.bytes_in_flight -= body.tell()
            raise
        return body.getvalue()

    def _require_room(self, count: int, is_large: bool) -> None:
        together = self.bytes_in_flight + count
        if together > self._bytes_max or (is_large and together + self.bytes_expected > self.bytes_limit()):
            self.rejected += 1
            held = f"{self.bytes_in_flight:,} bytes of bodies already"
            raise overloaded(f"Requests hold {held}; nothing was done. Try again.")


def _invite(request: BaseRequest) -> None:
    """Answers `Expect: 100-continue`, which a client sends so as not to send a body that is refused."""
    expects = hdrs.EXPECT in request.headers and request.version.minor > 0
    if expects and request.transport is not None and not request.content.is_eof():
        request.transport.write(CONTINUE)


def _too_large(limit: int) -> Problem:
    detail = f"The body is larger than {limit:,} bytes, which is the most that is taken here; nothing was done."
    return Problem("too-large", detail, limit=limit, close=True)


# -- media types -------------------------------------------------------------------------------------------------------
# What a client accepts, what it sends, what may be stored.


Headers = CIMultiDictProxy[str]


def require_acceptable(headers: Headers, media_type: str) -> None:
    """Raises Problem not-acceptable when the client's Accept leaves out what it would be sent."""
    accept = headers.get(hdrs.ACCEPT)
    if accept is None or accept == "*/*":
        return
    accept = ",".join(headers.getall(hdrs.ACCEPT))
    if not accepts(accept, media_type):
        raise Problem("not-acceptable", f"This answers with {media_type}, which the Accept header leaves out.")


@lru_cache(1_024)
def accepts(accept: str, media_type: str) -> bool:
    """Whether the header takes the media type: the most specific range that fits it decides (RFC 9110, 12.5.1)."""
    wanted = media_type.partition(";")[0].strip().lower()
    ranges = (wanted, wanted.partition("/")[0] + "/*", "*/*")
    weights: dict[str, bool] = {}
    for part in accept.lower().split(","):
        name, *parameters = (piece.strip() for piece in part.split(";"))
        weights.setdefault(name, not any(_is_zero(parameter) for parameter in parameters))
    return next((weights[name] for name in ranges if name in weights), False)


def _is_zero(parameter: str) -> bool:
    name, _, weight = parameter.partition("=")
    return name.strip() == "q" and weight.strip().rstrip("0") in ("0.", ".", "")


def content_type_to_store(headers: Headers) -> str:
    """The Content-Type to keep with a value. Raises BadRequest."""
    return validation.content_type(headers.get(hdrs.CONTENT_TYPE) or DEFAULT_CONTENT_TYPE)


def reject_content_encoding(headers: Headers) -> None:
    """Values are kept as they come, so a coded body would be read back coded and undeclared."""
    if hdrs.CONTENT_ENCODING not in headers:
        return
    codings = ",".join(headers.getall(hdrs.CONTENT_ENCODING))
    if any(coding.strip().lower() not in ("", "identity") for coding in codings.split(",")):
        raise Problem(
            "unsupported-media-type",
            f"Content-Encoding {codings!a:.40} is not taken; send the plain bytes, or name the form in Content-Type.",
            headers="Accept-Encoding: identity\r\n",
        )


def require_json(headers: Headers) -> None:
    """A form or a text can be sent by any web page without asking; JSON can't. Raises Problem."""
    text = headers.get(hdrs.CONTENT_TYPE, "")
    if not _is_json(text):
        raise Problem("unsupported-media-type", f"Send Content-Type: application/json here, not {text!a:.80}.")


@lru_cache(64)
def _is_json(text: str) -> bool:
    name, *parameters = (piece.strip() for piece in text.lower().split(";"))
    charsets = [parameter for parameter in parameters if parameter.startswith("charset=")]
    return name == "application/json" and all(charset.replace('"', "") == "charset=utf-8" for charset in charsets)


# -- JSON --------------------------------------------------------------------------------------------------------------
# What two parsers could read differently is refused, and nothing raises a 500.

T = TypeVar("T")

_NOT_UTF8 = "it is not UTF-8"


def decode_json(body: bytes | msgspec.Raw, kind: type[T]) -> T:
    """The body as `kind`, a struct that forbids unknown fields. Raises Problem bad-json."""
    try:
        return msgspec.json.decode(body, type=kind)
    except msgspec.ValidationError as fault:
        raise _bad(str(fault)) from None
    except (msgspec.DecodeError, UnicodeDecodeError) as fault:
        raise _bad(_why_malformed(bytes(body), str(fault)) if len(body) <= BATCH_BYTES_MAX else str(fault)) from None
    except RecursionError:
        raise _bad("it is nested too deeply") from None


def reject_duplicate_fields(body: bytes) -> None:
    """Raises Problem bad-json for a field that stands twice in its object: parsers differ on which one counts."""
    try:
        _check_fields(body.decode())
    except UnicodeDecodeError:
        raise _bad(_NOT_UTF8) from None
    except json.JSONDecodeError as fault:
        raise _bad(f"JSON is malformed: {fault.msg}") from None
    except ValueError as fault:
        raise _bad(str(fault)) from None
    except RecursionError:
        raise _bad("it is nested too deeply") from None


def decode_strictly(body: bytes, kind: type[T]) -> T:
    """Decode the body, and refuse it if a field occurs twice. Raises Problem bad-json or too-large."""
    outline = outline_of(body)
    said = decode_json(body, kind)
    reject_duplicate_fields(outline)
    return said


def _why_malformed(body: bytes, words: str) -> str:
    """What is wrong; msgspec calls half a surrogate pair at a text's end truncated data, and UTF-8 by its codec."""
    try:
        json.loads(body.decode(), parse_int=_any_number, parse_float=_any_number)
    except UnicodeDecodeError:
        return _NOT_UTF8
    except (ValueError, RecursionError):
        return words
    return "a text in it has half of a surrogate pair (\\ud800 to \\udfff alone), which is no character"


def _any_number(_: str) -> int:
    """Numbers are of no interest here, and Python refuses to read very long ones."""
    return 0


def _refuse_duplicates(pairs: list[tuple[str, Any]]) -> None:
    if len(dict(pairs)) < len(pairs):
        names = [name for name, _ in pairs]
        twice = next(name for name in names if names.count(name) > 1)
        raise ValueError(f"field {twice!a:.40} stands there more than once")


_check_fields = json.JSONDecoder(
    object_pairs_hook=_refuse_duplicates, parse_int=_any_number, parse_float=_any_number
).decode


def _bad(why: str) -> Problem:
    return Problem("bad-json", f"{why}. Nothing was done.")


# -- locks, votes and elections ----------------------------------------------------------------------------------------
# A token is a secret: no refusal repeats one, or anything else of a body but the names of its fields.

LOCK_BODY_BYTES_MAX = 4_096
"""The longest owner, each of its bytes escaped, and as much again."""
VOTE_BODY_BYTES_MAX = VALUE_BYTES_MAX + LOCK_BODY_BYTES_MAX
DEFAULT_TTL = "10s"
"""The lease of who asks for none: long enough for a pause of the process, short enough to wait for."""

KV_LOCK_TOKEN = istr("KV-Lock-Token")
KV_NEW_TOKEN = istr("KV-New-Token")
KV_WAITED = istr("KV-Waited")
TOKEN_BYTES = 24
"""Of chance, in each token: nobody guesses 192 bits."""
_NEW_TOKEN = re.compile("[0-9a-f]{32,256}")


class LeaseRequest(msgspec.Struct, frozen=True, gc=False):
    """What somebody who wants a lock, or to lead, has said."""

    owner: str
    ttl_ms: int
    wait_s: float
    permits: int


class AcquireBody(Struct, forbid_unknown_fields=True):
    """The body of POST /v1/locks/{name}."""

    owner: Annotated[
        str,
        Meta(
            description="A name for the holder that is shown to other clients, up to 256 bytes.",
            extra_json_schema={"use": "owner"},
        ),
    ]
    ttl: Annotated[Any, Meta(extra_json_schema={"use": "lease"})] = DEFAULT_TTL
    wait: Annotated[Any, Meta(extra_json_schema={"use": "wait"})] = "0"
    permits: Annotated[
        float,
        Meta(
            description=f"How many clients may hold the lock at the same time, from 1 to {PERMITS_MAX}. The default is "
            "1. The first client to acquire the lock sets this number.",
            extra_json_schema={"override": {"type": "integer"}, "minimum": 1, "maximum": PERMITS_MAX},
        ),
    ] = 1
    """2.0 is a whole number, too, says JSON Schema."""


class CampaignBody(Struct, forbid_unknown_fields=True):
    """The body of POST /v1/elections/{name}."""

    candidate: Annotated[
        str,
        Meta(
            description="The name of the candidate that wants to lead, up to 256 bytes.",
            extra_json_schema={"use": "owner"},
        ),
    ]
    ttl: Annotated[Any, Meta(extra_json_schema={"use": "lease"})] = DEFAULT_TTL
    wait: Annotated[Any, Meta(extra_json_schema={"use": "wait"})] = "0"


class RenewBody(Struct, forbid_unknown_fields=True):
    """The body of a PUT that renews the lease of a lock or an election."""

    token: Annotated[str, Meta(extra_json_schema={"use": "token"})]


class ProposalBody(Struct, forbid_unknown_fields=True):
    """The body of POST /v1/votes/{name}."""

    candidate: Annotated[
        str, Meta(description="The proposed winner of the vote, up to 256 bytes.", extra_json_schema={"use": "owner"})
    ]
    value: Annotated[Raw, Meta(extra_json_schema={"use": "vote value"})] = msgspec.field(
        default_factory=lambda: Raw(b"null")
    )  # msgspec cannot put a Raw default into a schema


def parse_acquire(body: bytes) -> LeaseRequest:
    """Of `{"owner", "ttl", "wait", "permits"}`. Raises BadRequest."""
    said = decode_strictly(body, AcquireBody)
    owner = validation.owner("owner", said.owner)
    return LeaseRequest(
        owner, validation.lease_ms(duration_ms("ttl", said.ttl)), _wait_s(said.wait), validation.permits(said.permits)
    )


def parse_campaign(body: bytes) -> LeaseRequest:
    """Of `{"candidate", "ttl", "wait"}`. Raises BadRequest."""
    said = decode_strictly(body, CampaignBody)
    return LeaseRequest(
        validation.owner("candidate", said.candidate),
        validation.lease_ms(duration_ms("ttl", said.ttl)),
        _wait_s(said.wait),
        1,
    )


def parse_token(body: bytes) -> str:
    """Of `{"token"}`. Raises BadRequest."""
    return validation.token(decode_strictly(body, RenewBody).token)


def parse_proposal(body: bytes) -> Proposal:
    """Of `{"candidate", "value"}`; the value stays as its writer wrote it. Raises BadRequest."""
    said = decode_strictly(body, ProposalBody)
    decode_json(said.value, object)  # Raw was only skipped over: what no reader could read must not win
    return validation.proposal(validation.owner("candidate", said.candidate), bytes(said.value))


def token_from_header(headers: Headers) -> str:
    """The token that a DELETE comes with. Raises BadRequest."""
    tokens = headers.getall(KV_LOCK_TOKEN, [])
    if len(tokens) != 1:
        why = "it stands there more than once" if tokens else "it is missing; it proves the holder"
        raise validation.invalid_parameter(KV_LOCK_TOKEN, why)
    return validation.token(tokens[0], KV_LOCK_TOKEN)


def new_token(headers: Headers) -> str:
    """That of a grant which is asked for: the client's own, or one by chance. Raises BadRequest."""
    tokens = headers.getall(KV_NEW_TOKEN, None) or [secrets.token_hex(TOKEN_BYTES)]
    if len(tokens) != 1 or not _NEW_TOKEN.fullmatch(tokens[0]):
        raise validation.invalid_parameter(
            KV_NEW_TOKEN, "give one, of 32 to 256 hexadecimal digits in lower case, drawn by chance"
        )
    return tokens[0]


def waited_s(headers: Headers) -> float:
    """Return how long the client has waited for the lock in earlier requests. Raises BadRequest."""
    given = headers.getall(KV_WAITED, ["0s"])
    if len(given) != 1:
        raise validation.invalid_parameter(KV_WAITED, "send this header only once")
    return duration_ms(KV_WAITED, given[0]) / 1000


def _wait_s(said: object) -> float:
    return 0.0 if said == "0" else validation.wait_s(duration_ms("wait", said))
