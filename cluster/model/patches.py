"""Applies JSON merge patches (RFC 7396), so that the order in which they arrive does not matter.

A document equals all its puts, deletes and patches, applied in the order of their versions. To get that result from any
order, a patched record has a tree of *marks*, with two versions for each path that a patch has named. A late write is
compared with them, and changes only the paths that no newer write has changed. Mark is a stored format.

Only the objects on a patch's paths are decoded. Everything else, including each number, keeps its text.
"""

import re
from codecs import BOM_UTF8
from collections.abc import Iterator, Sequence
from itertools import accumulate
from typing import NamedTuple

import msgspec
from msgspec import Raw, Struct
from msgspec.structs import replace

from kvstore.storage.ballot import NONE, unix_ms_of
from kvstore.storage.record import Ancestry, Record

MERGE_PATCH_TYPE = "application/merge-patch+json"
JSON_TYPE = "application/json"
DOCUMENT_BYTES_MAX = 1 << 20
"""The size limit of a patched document, even where values may be larger. A node patches it without yielding."""
DEPTH_MAX = 32
"""The deepest nesting of objects and arrays in a patch."""
MARKS_BYTES_MAX = 64 << 10
"""Beyond this size, a record forgets its oldest marks. That is room for about 2,000 paths."""

type Node = dict[str, Node] | Raw
"""A JSON value: a decoded object, or the text of anything."""


class Mark(Struct, array_like=True, gc=False):
    """The versions of one path of a document."""

    replaced: int = NONE
    """The latest write that replaced or removed everything at this path."""
    entered: int = NONE
    """The latest patch that had an object at this path."""
    members: dict[str, Mark] = {}


class NoObject(ValueError):
    """A patch or a document is no JSON object that can be used. The message gives the cause."""


class Patched(NamedTuple):
    value: bytes | None
    content_type: str
    value_version: int
    """Puts and deletes up to this version have no effect any more."""
    marks: bytes


_NULL = Raw(b"null")
_OPEN_BRACE = ord("{")
_NESTING = dict.fromkeys(b"[{", 1) | dict.fromkeys(b"]}", -1)
_NOT_A_BRACKET = rb'"(?:[^"\\]++|\\.)*+"|[^"\[\]{}]++'
_decode_object = msgspec.json.Decoder(dict[str, Raw]).decode
_encode_json = msgspec.json.Encoder().encode
_decode_marks = msgspec.msgpack.Decoder(Mark).decode
_encode_marks = msgspec.msgpack.Encoder().encode


def checked_patch(text: bytes) -> bytes:
    """Return the text of a patch without a byte order mark. Raises NoObject unless apply_patches() can take it."""
    text = text.removeprefix(BOM_UTF8)
    members = _checked_object(text)
    if text.count(b"{") + text.count(b"[") > DEPTH_MAX:
        brackets = re.sub(_NOT_A_BRACKET, b"", text)
        if max(accumulate(map(_NESTING.__getitem__, brackets))) > DEPTH_MAX:
            raise NoObject(f"it is nested more than {DEPTH_MAX} levels deep")
    _with_nested_objects(members)
    return text


def apply_patches(record: Record, patches: Sequence[tuple[int, bytes]], version: int) -> Patched:
    """Apply checked patches, each given with its version, to a record.

    A patch whose version is NONE is a new one. It gets `version`, comes after all other writes, and raises NoObject
    unless the value is absent or an object. Any other patch has been acknowledged, and treats such a value as `{}`.
    """
    root = _root_of(record)
    is_new = patches[0][0] == NONE
    if is_new:
        patches = [(max(version, root.entered, root.replaced), text) for _, text in patches]
    elif not (patches := [patch for patch in patches if patch[0] >= root.replaced]):
        return Patched(record.value, record.content_type, record.value_version, record.marks)
    document = _document(record.value, is_strict=is_new)
    is_object = document is not None
    for patch_version, text in patches:
        document = _patch(document, root, _with_nested_objects(_decode_object(text)), patch_version, is_new)
    marks, forgotten = _bounded(root)
    content_type = record.content_type if is_object else JSON_TYPE
    return Patched(_encode_json(document), content_type, max(record.value_version, forgotten), marks)


def beneath_patches(write: Record, base: Record) -> Record | None:
    """Return `base` with a late put or delete applied beneath its newer patches, or None if it has no such patches.

    The result has the ballot and the version of `base`. A put that would make the document too large changes nothing.
    """
    if not base.marks or write.version <= base.value_version or (root := _root_of(base)).entered <= write.version:
        return None
    is_gone = write.value is None or write.is_expired(unix_ms_of(root.entered))
    earlier = None if is_gone else _document(write.value)
    content_type = JSON_TYPE if earlier is None else write.content_type
    value = _encode_json(_replace(earlier, _document(base.value), root, write.version))
    if len(value) > DOCUMENT_BYTES_MAX:
        return replace(base, weak=False, ancestry=Ancestry(write.version, write.version, 0, base.marks))
    expires_at_ms = base.expires_at_ms if is_gone else write.expires_at_ms
    ancestry = Ancestry(write.version, write.version, 0, _encode_marks(root))
    return Record(base.ballot, base.version, False, value, content_type, expires_at_ms, base.fences, ancestry)


def oldest_mark(marks: bytes) -> int:
    """Return the lowest version up to which without_marks_up_to() has something to remove."""
    root = _decode_marks(marks)
    return min([root.entered, *_versions_below(root)])


def without_marks_up_to(record: Record, version: int) -> Record:
    """Remove old marks. That loses nothing if every write up to `version` has been delivered."""
    if record.ancestry is None or not record.marks or oldest_mark(record.marks) > version:
        return record
    root = _root_of(record)
    _forget_below(root, version)
    marks = _encode_marks(root) if root.entered > version else b""
    value_version = max(record.value_version, min(version, root.entered, record.version))
    return replace(record, ancestry=replace(record.ancestry, value_version=value_version, marks=marks))


# -- The merge rule. A value of None is absent. The functions change their arguments. ----------------------------------


def _patch(value: Node | None, mark: Mark, patch: dict[str, Node], version: int, is_strict: bool) -> Node | None:
    """Apply an object of a patch to the value at its path. Equal versions apply in the order of their arrival."""
    if version < mark.replaced:
        return value
    members = _members(value, is_strict=is_strict)
    mark.entered = max(mark.entered, version)
    for name, part in patch.items():
        child = mark.members.setdefault(name, Mark())
        if isinstance(part, dict):
            _set(members, name, _patch(members.get(name), child, part, version, is_strict))
        else:
            _set(members, name, _replace(None if part == _NULL else part, members.get(name), child, version))
    return members


def _replace(new: Node | None, value: Node | None, mark: Mark, version: int) -> Node | None:
    """Replace or remove the value at a path, except for what newer patches have written."""
    if version < mark.replaced:
        return value
    if mark.entered > version:
        new = _with_later_edits(new, value, mark, version)
        _forget_below(mark, version)
    else:
        mark.entered, mark.members = NONE, {}
    mark.replaced = version
    return new


def _with_later_edits(new: Node | None, value: Node | None, mark: Mark, version: int) -> Node | None:
    if mark.replaced > version:
        return value
    if mark.entered <= version:
        return new
    members, present = _members(new), _members(value)
    for name, child in mark.members.items():
        _set(members, name, _with_later_edits(members.get(name), present.get(name), child, version))
    return members


def _set(members: dict[str, Node], name: str, value: Node | None) -> None:
    if value is None:
        members.pop(name, None)
    else:
        members[name] = value


# -- Marks -------------------------------------------------------------------------------------------------------------


def _root_of(record: Record) -> Mark:
    return _decode_marks(record.marks) if record.marks else Mark(record.value_version)


def _forget_below(mark: Mark, version: int) -> None:
    """Remove the versions up to this one from all paths below a mark."""
    mark.members = {name: child for name, child in mark.members.items() if max(child.replaced, child.entered) > version}
    for child in mark.members.values():
        child.replaced, child.entered = (each if each > version else NONE for each in (child.replaced, child.entered))
        _forget_below(child, version)


def _versions_below(mark: Mark) -> Iterator[int]:
    for child in mark.members.values():
        yield from filter(None, (child.replaced, child.entered))
        yield from _versions_below(child)


def _bounded(root: Mark) -> tuple[bytes, int]:
    """Encode the marks within their size limit, and return them with the highest version that had to be forgotten."""
    forgotten = NONE
    while len(marks := _encode_marks(root)) > MARKS_BYTES_MAX:
        versions = sorted(_versions_below(root))
        kept = len(versions) * MARKS_BYTES_MAX * 3 // (4 * len(marks))  # The spare room makes this step rare.
        forgotten = versions[len(versions) - kept - 1]
        _forget_below(root, forgotten)
    return marks, forgotten


# -- JSON --------------------------------------------------------------------------------------------------------------


def _document(value: bytes | None, *, is_strict: bool = False) -> Node | None:
    """Return the members of a stored value, or None if it is absent or, unless `is_strict`, no object."""
    if value is None:
        return None
    try:
        return (_checked_object if is_strict else _object)(value.removeprefix(BOM_UTF8))
    except NoObject:
        if is_strict:
            raise
        return None


def _members(value: Node | None, *, is_strict: bool = False) -> dict[str, Node]:
    """Return the members of an object. Any other value has none, as in RFC 7396."""
    if isinstance(value, dict):
        return value
    try:
        return _object(value) if value is not None and _is_object(value) else {}
    except NoObject:
        if is_strict:
            raise
        return {}


def _is_object(value: Raw) -> bool:
    return memoryview(value)[0] == _OPEN_BRACE


def _with_nested_objects(members: dict[str, Node] | dict[str, Raw]) -> dict[str, Node]:
    return {
        name: _with_nested_objects(_object(part)) if isinstance(part, Raw) and _is_object(part) else part
        for name, part in members.items()
    }


def _checked_object(text: bytes) -> dict[str, Node]:
    try:
        text.decode()
    except UnicodeDecodeError as error:
        raise NoObject(f"it is not UTF-8 at byte {error.start}") from None
    return _object(text)


def _object(text: bytes | Raw) -> dict[str, Node]:
    try:
        return _decode_object(text)  # type: ignore[return-value]
    except msgspec.ValidationError as error:
        raise NoObject(f"it is JSON of the type {str(error).rpartition(' ')[2].strip('`')}") from None
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise NoObject(f"it is not valid JSON ({error})" if len(text) else "it is empty") from None
    except RecursionError:
        raise NoObject("it is nested too deeply") from None
