"""Generates docs/reference/python.md from the docstrings of the names in `kvstore.__all__`.

Run it with `make reference`. Griffe reads the source files, because the docstrings of fields do not exist at run time.
"""

from __future__ import annotations

import inspect
import re
import sys
from collections.abc import Iterator
from functools import cache
from importlib import import_module
from pathlib import Path

import griffe

import kvstore
from kvstore.api.operations import OPERATIONS

PAGE = Path(__file__).parent / "reference" / "python.md"
SIGNATURE_COLUMNS = 100
"""A longer signature is printed with one parameter per line."""
INTRODUCTION = """\
# Python API reference

<!-- Generated from the docstrings by docs/generate_python_reference.py. Edit those, and run `make reference`. -->

This page describes the API that `import kvstore` offers. `help()` shows the same text.

A class such as `Client` has an asynchronous counterpart such as `AsyncClient`, and the two are described together. \
A method marked *(awaitable)* must be awaited on the asynchronous class. Use `async with` and `async for` there too.
"""
STEPS = [spec.step.__name__ for spec in OPERATIONS.values()]
SECTIONS = {
    "Creating a client": ("connect", "connect_async", "open", "open_async"),
    "Clients and sessions": ("Client", "Session"),
    "Locks and elections": ("Lock", "Election", "Fence", "LockInfo", "Holder", "Leader", "Decision"),
    "Watches": ("Watch", "Event"),
    "Registered keys": ("Registration",),
    "Results": ("Value", "Written", "Entry", "Receipt"),
    "History and policies": ("HistoryEntry", "HistoryChange", "RollbackStep", "Policy"),
    "Operations of batches and transactions": (*STEPS, "Compare"),
    "Type aliases": ("Consistency", "Count", "Duration", "Operation", "EntryWithValue", "PutEvent", "RemovalEvent"),
    "Errors": tuple(name for name in vars(import_module("kvstore.errors")) if name in kvstore.__all__),
}
"""The names under each heading. The asynchronous counterpart of a class is included automatically."""
PRIVATE_ALIASES = {
    "BatchResults": "list[Value | Written | KvstoreError | None]",
    "ANY_JSON": "Any",
    "Change_co": "Event",
    "Decoded": "T",
    "Existing_co": "Event",
    "KeysAndValues": "Mapping[str, bytes | str] | Iterable[tuple[str, bytes | str]]",
    "Data": "bytes | str",
    "Fencing": "Lock | Election",
    "File": "str | os.PathLike[str]",
    "LockInfos": "list[LockInfo]",
    "MaybeVersioned": "Value | Written | Entry | None",
    "Policies": "list[Policy]",
    "prefixes.Progress": "Callable[[int], object]",
    "TxnStep": " | ".join(STEPS),
    "Versioned": "Value | Written | Entry",
    "UpdateFunction": "Callable[[Value | None], bytes | str | None]",
}
"""What to print for the type aliases that appear in signatures, but that `import kvstore` does not offer."""
INTERNAL_MEMBERS = {"abandon", "begin", "give_back", "is_closed", "leave", "owner", "ready", "take", "until_lost"}
"""Members that only an asynchronous class has, and that are left out because only kvstore itself needs them."""
COMMON_ARGUMENTS = (
    "key",
    "ttl",
    "content_type",
    "if_match",
    "fence",
    "consistency",
    "r",
    "w",
    "idempotency_key",
    "timeout",
)
"""The arguments that are described once, as `put()` or `get()` describes them, instead of under every method."""

Member = griffe.Function | griffe.Attribute


def render_page() -> str:
    """Return the whole page as Markdown. Raise ValueError if a public name, member or parameter is undocumented."""
    listed = {variant for names in SECTIONS.values() for name in names for variant in _variants(name)}
    if missing := set(kvstore.__all__) - listed:
        raise ValueError(f"Add these names to SECTIONS: {', '.join(sorted(missing))}")
    contents = (f"- **{heading}:** {', '.join(map(_link, names))}" for heading, names in SECTIONS.items())
    blocks = [INTRODUCTION.strip(), "\n".join(contents), "## Common arguments"]
    blocks += ["These arguments have the same meaning in most methods.", _render_list(_common_arguments())]
    described: dict[str, str] = {}
    for heading, names in SECTIONS.items():
        blocks.append(f"## {heading}")
        for name in names:
            blocks += _render_name(name, described)
    return "\n\n".join(blocks) + "\n"


def _variants(name: str) -> list[str]:
    """Return a public name, followed by the name of its asynchronous counterpart if it has one."""
    return [variant for variant in (name, f"Async{name}") if variant in kvstore.__all__]


def _link(title: str, text: str = "") -> str:
    return f"[`{text or title}`](#{title.lower().replace('.', '')})"


@cache
def _parse_module(name: str) -> griffe.Module:
    path = Path(import_module(name).__file__ or "")
    return griffe.visit(name, path, path.read_text("utf-8"), docstring_parser="google")


def _render_name(name: str, described: dict[str, str]) -> Iterator[str]:
    source = _parse_module(kvstore._MODULE_BY_NAME[name])[name]  # noqa: SLF001
    yield f"### {name}"
    if source.is_class and getattr(kvstore, name).__name__ != name:  # a class that only type checkers know
        yield from _render_docstring(source)
    elif source.is_class:
        yield from _render_class(name, source, described)
    elif source.is_function:
        yield _code(_signature(f"kvstore.{name}", source))
        yield from _render_docstring(source)
    else:
        yield _code(f"{name} = {source.value}")
        yield from _render_docstring(source)


def _render_class(name: str, source: griffe.Class, described: dict[str, str]) -> Iterator[str]:
    """Describe a class and its asynchronous counterpart together.

    `described` maps the path of each member that is already on the page to the class under which it appears.
    """
    cls = getattr(kvstore, name)
    async_cls = getattr(kvstore, _variants(name)[-1])
    members = _public_members(async_cls)
    if issubclass(cls, Exception):
        base = cls.__base__.__name__
        yield f"Subclass of {_link(base) if base in kvstore.__all__ else f'`{base}`'}. Code: `{cls.code}`."
        members = {key: member for key, member in members.items() if member.docstring and key in source.members}
    elif hasattr(cls, "__struct_fields__"):
        yield _code(_signature_text(f"kvstore.{name}", [_field(members[key]) for key in cls.__struct_fields__]))
    yield from _render_docstring(source)
    if async_cls is not cls:
        yield from _render_differences(source, _class_source(async_cls))

    sync_names = _public_members(cls).keys()
    yield from _render_members(name, [members[key] for key in members if key in sync_names], described)
    if async_only := [members[key] for key in members if key not in {*sync_names, *INTERNAL_MEMBERS}]:
        yield f"#### Only on {async_cls.__name__}"
        yield from _render_members(async_cls.__name__, async_only, described)


def _render_members(owner: str, members: list[Member], described: dict[str, str]) -> Iterator[str]:
    """Describe the members of a class, and link to those that another class has already described."""
    if links := [_member_link(described[member.path], member) for member in members if member.path in described]:
        yield f"Shared with a class above: {', '.join(links)}."
    new = [member for member in members if member.path not in described]
    described.update((member.path, owner) for member in new)
    if attributes := [_render_attribute(member) for member in new if member.is_attribute]:
        yield "\n".join(attributes)
    for method in sorted((member for member in new if member.is_function), key=lambda member: member.name):
        yield from _render_method(owner, method)


def _member_link(owner: str, member: Member) -> str:
    """Link to a method's own heading, or to the heading of the class that lists an attribute."""
    return _link(f"{owner}.{member.name}" if member.is_function else owner.removeprefix("Async"), member.name)


def _class_source(cls: type) -> griffe.Class:
    return _parse_module(cls.__module__)[cls.__name__]


def _public_members(cls: type) -> dict[str, Member]:
    """Return the public methods and attributes that a class defines, or inherits from another kvstore class."""
    bases = (base for base in reversed(cls.__mro__) if base.__module__.startswith("kvstore."))
    return {key: member for base in bases for key, member in _class_source(base).members.items() if key[0] != "_"}


def _render_differences(sync_class: griffe.Class, async_class: griffe.Class) -> Iterator[str]:
    """Yield the paragraphs of an asynchronous class's docstring that its synchronous counterpart does not have."""
    known = _paragraphs(_docstring(sync_class).value)
    different = [paragraph for paragraph in _paragraphs(_docstring(async_class).value) if paragraph not in known]
    yield f"**`{async_class.name}`:** {' '.join(different) or 'The asynchronous counterpart of this class.'}"


def _render_method(owner: str, method: griffe.Function) -> Iterator[str]:
    yield f"#### {owner}.{method.name}"
    returns = str(method.returns)
    is_awaitable = returns.startswith("Coroutine") or ("async" in method.labels and "AsyncIterator" not in returns)
    yield _code(_signature(method.name, method, is_sync=not owner.startswith("Async")))
    if is_awaitable:
        yield "*(awaitable)*"
    yield from _render_docstring(method)


def _render_attribute(attribute: griffe.Attribute) -> str:
    sentences = []
    for section in _docstring(attribute).parsed:
        if section.kind is griffe.DocstringSectionKind.raises:
            sentences += (f"Raises `{item.annotation}`: {_unwrap(item.description)}" for item in section.value)
        else:
            sentences.append(_unwrap(section.value))
    annotation = f" (`{_type(attribute.annotation)}`)" if attribute.annotation else ""
    return f"- **`{attribute.name}`**{annotation}: {' '.join(sentences)}"


def _render_docstring(source: griffe.Object) -> Iterator[str]:
    for section in _sections(source):
        match section.kind.value:
            case "text":
                yield from _paragraphs(section.value)
            case "parameters":
                yield "Arguments:"
                yield _render_arguments(_arguments(source))
            case "returns" | "yields" as kind:
                yield f"{kind.capitalize()}: {_unwrap(section.value[0].description)}"
            case "raises":
                yield "Raises:"
                yield "\n".join(f"- `{item.annotation}`: {_unwrap(item.description)}" for item in section.value)
            case kind:
                raise ValueError(f"The docstring of {source.path} has an unsupported section: {kind}")
    if source.is_function and (wrong := _arguments(source).keys() ^ {item.name for item in _parameters(source)}):
        raise ValueError(f"The Args section of {source.path} does not match these parameters: {sorted(wrong)}")


def _render_arguments(arguments: dict[str, str]) -> str:
    """List the arguments of a function. Those with the common description share one last item, which links to it."""
    own = {name: text for name, text in arguments.items() if text != _common_arguments().get(name)}
    if common := [name for name in arguments if name not in own]:
        own["`, `".join(common)] = "See [common arguments](#common-arguments)."
    return _render_list(own)


def _render_list(descriptions: dict[str, str]) -> str:
    return "\n".join(f"- `{name}`: {text}" for name, text in descriptions.items())


@cache
def _common_arguments() -> dict[str, str]:
    methods = _public_members(kvstore.AsyncClient)
    descriptions = _arguments(methods["get"]) | _arguments(methods["put"])
    return {name: descriptions[name] for name in COMMON_ARGUMENTS}


def _arguments(source: griffe.Object) -> dict[str, str]:
    """Return the description of each argument that a docstring lists."""
    sections = (section for section in _sections(source) if section.kind is griffe.DocstringSectionKind.parameters)
    return {item.name: _unwrap(item.description) for section in sections for item in section.value}


def _sections(source: griffe.Object) -> list[griffe.DocstringSection]:
    return _docstring(source).parse(warnings=False, returns_named_value=False, returns_multiple_items=False)


def _docstring(source: griffe.Object) -> griffe.Docstring:
    if source.docstring is None:
        raise ValueError(f"{source.path} is public, but has no docstring")
    return source.docstring


def _parameters(function: griffe.Function) -> list[griffe.Parameter]:
    return [parameter for parameter in function.parameters if parameter.name != "self"]


def _signature(name: str, function: griffe.Function, *, is_sync: bool = False) -> str:
    """Format a signature. With `is_sync`, show the return type of the method's synchronous counterpart."""
    module = sys.modules[function.module.name]
    parts = []
    for parameter in _parameters(function):
        if parameter.kind is griffe.ParameterKind.keyword_only and "*" not in parts:
            parts.append("*")
        default = parameter.default
        if isinstance(constant := getattr(module, str(default), None), float):
            default = constant
        parts.append(_declaration(parameter.name, parameter.annotation, default))
    returns = re.sub(r"^Coroutine\[Any, Any, (.*)\]$", r"\1", _type(function.returns))
    return f"{_signature_text(name, parts)} -> {returns.removeprefix('Async') if is_sync else returns}"


def _signature_text(name: str, parts: list[str]) -> str:
    line = f"{name}({', '.join(parts)})"
    return line if len(line) <= SIGNATURE_COLUMNS else "\n    ".join([f"{name}(", *(f"{p}," for p in parts)]) + "\n)"


def _field(attribute: griffe.Attribute) -> str:
    return _declaration(attribute.name, attribute.annotation, attribute.value)


def _declaration(name: str, annotation: object, default: object) -> str:
    return f"{name}: {_type(annotation)}" + ("" if default is None else f" = {_type(default)}".replace("msgspec.", ""))


def _type(annotation: object) -> str:
    """Format a type annotation with public names only. The marker type of omitted arguments is left out."""
    text = re.sub(r" \| (msgspec\.)?UnsetType", "", str(annotation))
    return re.sub(r"[\w.]+", lambda word: PRIVATE_ALIASES.get(word[0], word[0]), text)


def _code(text: str) -> str:
    return f"```text\n{text}\n```"


def _paragraphs(text: str) -> list[str]:
    return [_unwrap(paragraph) for paragraph in inspect.cleandoc(text).split("\n\n")]


def _unwrap(text: str) -> str:
    return " ".join(text.split())


if __name__ == "__main__":
    PAGE.write_text(render_page(), "utf-8")
