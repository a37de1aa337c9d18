"""The rule for keys in logs and exported traces. A key or a lock name can be a secret, such as a session id.

Any segment can be the secret, and its looks prove nothing, so each segment is replaced with a keyed hash. Keys with a
common prefix still begin alike, and a reader who lacks the hash's key cannot test a guess. Error messages quote the
keys that they mention, so a logged message ends before its first quotation.
"""

import hmac
import logging
import os
import re
import traceback
from collections.abc import Iterable, Iterator

SEGMENTS_MAX = 6
"""The rest of a key with more segments gets one hash, which bounds the length of a log line."""
HASH_BYTES = 4
"""This tells the prefixes in a log apart, and keeps its lines short."""
_SEPARATOR = re.compile(rb"[/:]")
_QUOTATION = re.compile(r"""(?<!\w)b?['"]|`--allow """)
_switch = logging.getLogger("kvstore.keys")
"""An application sets the level of this very logger to DEBUG to see its keys. An inherited level does not count."""


class _Process:
    hash_key = os.urandom(32)
    is_node = False


def configure_node(cluster_secret: bytes) -> None:
    """Make this process hash keys like the other members of its cluster. Without a secret, its hashes are its own."""
    _Process.is_node = True
    if cluster_secret:
        _Process.hash_key = hmac.digest(cluster_secret, b"kvstore: keys in logs", "sha256")


def redact_key(key: bytes | str, public_prefixes: Iterable[bytes] = ()) -> str:
    """Return a key, a prefix or a lock name as logs show it, such as `shop/#5d1f03aa/#c07e9b12`.

    A segment stays readable only if it lies within one of `public_prefixes` and is not the last one.
    """
    data = key.encode("utf-8", "surrogatepass") if isinstance(key, str) else key
    if _switch.level == logging.DEBUG:
        return _escape(data)
    public_length = max((len(prefix) for prefix in public_prefixes if data.startswith(prefix)), default=0)
    segments = _SEPARATOR.split(data, SEGMENTS_MAX - 1)
    text, start = "", 0
    for segment in segments:
        end = start + len(segment)
        if not segment or (end <= public_length and end < len(data)):
            text += _escape(segment)
        else:
            text += "#" + hmac.digest(_Process.hash_key, data[:end], "sha256")[:HASH_BYTES].hex()
        text += data[end : end + 1].decode()
        start = end + 1
    return text


def key_for_error(key: object) -> str:
    """Return a stored key for an error message. A node's errors reach its log and other tenants, so it redacts them."""
    if _Process.is_node:
        return redact_key(key if isinstance(key, bytes | str) else repr(key))
    return repr(key[:64]) + "..." if isinstance(key, bytes) and len(key) > 64 else repr(key)


def redact_message(message: object) -> str:
    """Return the text of an error up to its first quotation.

    The end of a quotation cannot be found reliably, because a long key is truncated together with its closing quote.
    """
    text = str(message)
    quotation = None if _switch.level == logging.DEBUG else _QUOTATION.search(text)
    return f"{text[: quotation.start()]}[redacted]" if quotation else text


def redact_traceback(error: BaseException) -> str:
    """Format an exception and its causes, with all their frames and with redacted messages."""
    return "".join(_traceback_lines(error, set())).rstrip()


def _traceback_lines(error: BaseException, seen: set[int]) -> Iterator[str]:
    seen.add(id(error))
    cause = error.__cause__ if error.__suppress_context__ else error.__context__
    for earlier in (cause, *(error.exceptions if isinstance(error, BaseExceptionGroup) else ())):
        if earlier is not None and id(earlier) not in seen:
            yield from _traceback_lines(earlier, seen)
            yield "\nThe exception above led to the following one:\n\n"
    yield "Traceback (most recent call last):\n"
    yield from traceback.format_tb(error.__traceback__)
    yield f"{type(error).__qualname__}: {redact_message(error)}\n"


def redact_record(record: logging.LogRecord) -> bool:
    """As the filter of a log handler, redact every traceback, and the messages of libraries such as asyncio."""
    if record.name.partition(".")[0] != "kvstore":
        record.msg, record.args = redact_message(record.getMessage()), ()
    if record.exc_info and (error := record.exc_info[1]):
        record.msg, record.args = f"{record.getMessage()}\n{redact_traceback(error)}", ()
        record.exc_info = record.exc_text = None
    return True


def _escape(data: bytes) -> str:
    """Escape control characters and invalid UTF-8, so that a key cannot forge a log line."""
    return repr(data.decode("utf-8", "backslashreplace"))[1:-1]
