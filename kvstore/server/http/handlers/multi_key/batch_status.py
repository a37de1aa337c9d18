"""Finds the status under which a batch is counted, because its response has the status 200 even if operations fail."""

from collections.abc import Awaitable, Callable
from http import HTTPStatus
from typing import Concatenate

import msgspec

from kvstore.server.http.pipeline.context import RequestContext
from kvstore.server.http.responses.response import Response
from kvstore.server.metrics import is_denied, is_error


class _Result(msgspec.Struct, gc=False):
    status: int


class _Results(msgspec.Struct):
    results: list[_Result]


_decode = msgspec.json.Decoder(_Results).decode

type _BatchHandler[**Arguments] = Callable[Concatenate[RequestContext, Arguments], Awaitable[Response]]


def with_operation_status[**Arguments](serve: _BatchHandler[Arguments]) -> _BatchHandler[Arguments]:
    """Wrap a handler of batches so that it sets RequestContext.operation_status.

    The status comes from the response, so that a replay for an idempotency key counts like its first attempt.
    """

    async def serve_and_inspect(
        context: RequestContext, /, *args: Arguments.args, **kwargs: Arguments.kwargs
    ) -> Response:
        response = await serve(context, *args, **kwargs)
        if response.status == HTTPStatus.OK and b'"code":' in response.body:  # Only a failed operation has a code.
            context.operation_status = _worst({result.status for result in _decode(response.body).results})
        return response

    return serve_and_inspect


def _worst(statuses: set[int]) -> int:
    """Return an error or a denial if any operation has one. Otherwise one success makes the batch a success."""
    return max(filter(is_error, statuses), default=0) or max(filter(is_denied, statuses), default=0) or min(statuses)
