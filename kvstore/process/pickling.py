"""Passes the objects that a client has created to other processes, or explains what to pass instead."""

from collections.abc import Callable
from functools import partial
from types import MethodType
from typing import Any, cast


def recreated(client_method: Callable[..., Any], factory: str, *arguments: Any, **options: Any) -> tuple[Any, ...]:
    """Return a result for `__reduce__()` that creates the object again, by calling a method of a copy of its client.

    `client_method` is any bound method of that client, and `factory` is the name of the method to call.
    """
    return partial(getattr(cast(MethodType, client_method).__self__, factory), **options), arguments


def not_picklable(subject: str, advice: str) -> TypeError:
    return TypeError(f"Cannot pickle {subject}, or pass it to another process. {advice}")
