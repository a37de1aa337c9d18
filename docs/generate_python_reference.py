"""Generates docs/reference/python.md from the docstrings of the names in `kvstore.__all__`.

Run it with `make reference`. Griffe reads the source files, because the docstrings of fields do not exist at run time.
"""

import inspect
import re
import sys
import textwrap
from collections.abc import Iterator
from functools import cache
from importlib import import_module
from pathlib import Path

import griffe

import kvstore
from kvstore.api.operations import OPERATIONS

PAGE = Path(__file__).parent / "reference" / "python.md"
SIGNATURE_COLUMNS = 100
INTRODUCTION = """\
# Python API reference

<!-- Generated from the docstrings by docs/generate_python_reference.py. Edit those, and run `make reference`. -->

This page describes the API that `import kvstore` offers, and so does `help()`.

A class such as `Client` has an asynchronous counterpart such as `AsyncClient`, and the two are described together. \
A method marked *(awaitable)* must be awaited on the asynchronous class. Use `async with` and `async for` there too.
"""
STEPS = [spec.step.__name__ for spec in OPERATIONS.values()]
CONSTRUCTED = (*STEPS, "Compare", "Fence")
"""The classes that applications construct. The fields of the others need no signature beside their list."""
SECTIONS = {
    "Creating a client": ("connect", "connect_async", "open", "open_async"),
    "Clients and sessions": ("Client", "Session"),
    "Locks and elections": ("Lock", "Election", "Observer", "Fence", "LockInfo", "Holder", "Leader", "Decision"),
    "Watches": ("Watch", "Event"),
    "Mirrors": ("Mirror", "MirrorSnapshot", "MirroredValue"),
    "Registered keys": ("Registration",),
    "Results": ("Value", "Written", "Entry", "Receipt", "LowerBound"),
    "History and policies": ("HistoryEntry", "HistoryChange", "HistoryGap", "RollbackStep", "Policy"),
    "Operations of batches and transactions": (*STEPS, "Compare"),
    "Type aliases": ("Consistency", "Count", "Duration", "Operation", "EntryWithValue", "PutEvent", "RemovalEvent"),
    "Errors": tuple(name for name in vars(import_module("kvstore.errors")) if name in kvstore.__all__),
}
"""The names under each heading. The asynchronous counterpart of a class is included automatically."""
PRIVATE_ALIASES = {
    "BatchStep": "Get | Put | Delete | Incr | Append",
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
    "OnChange": "Callable[[str, MirroredValue | None, MirroredValue | None], object]",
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
COMMON_ERRORS = ("VersionMismatch", "Fenced", "LockLost", "NotApplied", "OutcomeUnknown", "ReadFailed", "Unsupported")
"""The errors that are described once, as `put()`, `get()` or `history()` describes them."""
DEFERRAL = re.compile(r"[^.]*, as for `\w+\(\)`\.")
"""Matches a description that only refers to another method, such as "The time limit, as for `put()`."."""
REPEATED_CHARACTERS_MAX = 50
"""A longer description of an argument is printed only once. A link would not be shorter than one of this length."""

Member = griffe.Function | griffe.Attribute
Item = tuple[str, object, str]
"""The name, the type annotation and the description of an argument or a field."""


def render_page() -> str:
    """Return the whole page as Markdown. Raise ValueError if a public name, member or parameter is undocumented."""
    listed = {variant for names in SECTIONS.values() for name in names for variant in _variants(name)}
    if missing := set(kvstore.__all__) - listed:
        raise ValueError(f"Add these names to SECTIONS: {', '.join(sorted(missing))}")
    contents = (f"- **{heading}:** {', '.join(map(_link, names))}" for heading, names in SECTIONS.items())
    load_tests = f"- **Load tests:** {_link('KvstoreUser')}"
    blocks = [INTRODUCTION.strip(), "\n".join([*contents, load_tests]), *_render_common_parts()]
    described: dict[str, str] = {}
    for heading, names in SECTIONS.items():
        blocks.append(f"## {heading}")
        for name in names:
            blocks += _render_name(name, described)
    return "\n\n".join([*blocks, *_render_locust_user()]) + "\n"


def _render_locust_user() -> Iterator[str]:
    """Describe KvstoreUser without importing it, because Locust monkey-patches the process."""
    path = Path(kvstore.__file__).parent / "integrations" / "locust.py"
    source = griffe.visit("locust_adapter", path, path.read_text("utf-8"), docstring_parser="google")["KvstoreUser"]
    yield "## Load tests"
    yield "### KvstoreUser"
    yield _code("from kvstore.integrations.locust import KvstoreUser")
    yield from _render_docstring(source)
    attributes = (source[name] for name in ("client", "connect_options"))
    yield "\n".join(_render_item(item.name, item.annotation, _attribute_text(item)) for item in attributes)


def _render_common_parts() -> Iterator[str]:
    yield "## Common arguments"
    yield "An argument that is not described has this meaning, or in an operation that of the matching method:"
    types = _types(_client_method("get")) | _types(_client_method("put"))
    yield "\n".join(_render_item(name, types[name], text) for name, text in _common_arguments().items())
    yield "## Common errors"
    yield "If a method only names one of its errors, that error has this meaning:"
    yield "\n".join(f"- `{name}`: {text}" for name, text in _common_errors())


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
        yield from _render_function(name, source, described)
    else:
        yield _code(f"{name} = {source.value}")
        yield from _render_docstring(source)


def _render_class(name: str, source: griffe.Class, described: dict[str, str]) -> Iterator[str]:
    """Describe a class and its asynchronous counterpart together.

    `described` maps the path of each member that is already on the page to the class under which it appears, and each
    long description of an argument to the first function that has it.
    """
    cls = getattr(kvstore, name)
    async_cls = getattr(kvstore, _variants(name)[-1])
    members = _public_members(async_cls)
    if issubclass(cls, Exception):
        base = cls.__base__.__name__
        yield f"Subclass of {_link(base) if base in kvstore.__all__ else f'`{base}`'}. Code: `{cls.code}`."
        members = {key: member for key, member in members.items() if member.docstring and key in source.members}
    elif name in CONSTRUCTED:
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
    attributes = [(item.name, item.annotation, _attribute_text(item)) for item in new if item.is_attribute]
    if owner in STEPS:  # The fields of an operation are the arguments of the matching method.
        yield from _render_arguments(owner, attributes, described)
    elif attributes:
        yield "\n".join(_render_item(*attribute) for attribute in attributes)
    for method in sorted((member for member in new if member.is_function), key=lambda member: member.name):
        yield from _render_method(owner, method, described)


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
    """Yield the sentences of an asynchronous class's docstring that its synchronous counterpart does not have."""
    known = _sentences(sync_class)
    different = [sentence for sentence in _sentences(async_class) if sentence.replace("Async", "") not in known]
    yield f"**`{async_class.name}`:** {' '.join(different) or 'The asynchronous counterpart.'}"


def _sentences(source: griffe.Object) -> list[str]:
    return re.split(r"(?<=\.) ", _unwrap(_docstring(source).value))


def _render_method(owner: str, method: griffe.Function, described: dict[str, str]) -> Iterator[str]:
    yield f"#### {owner}.{method.name}"
    returns = str(method.returns)
    is_awaitable = returns.startswith("Coroutine") or ("async" in method.labels and "AsyncIterator" not in returns)
    yield _code(_signature(method.name, method, is_sync=not owner.startswith("Async")))
    if is_awaitable:
        yield "*(awaitable)*"
    yield from _render_function(f"{owner}.{method.name}", method, described)


def _attribute_text(attribute: griffe.Attribute) -> str:
    sentences = []
    for section in _docstring(attribute).parsed:
        if section.kind is griffe.DocstringSectionKind.raises:
            sentences += (f"Raises `{item.annotation}`: {_unwrap(item.description)}" for item in section.value)
        else:
            sentences.append(_unwrap(section.value))
    return " ".join(sentences)


def _render_docstring(source: griffe.Object) -> list[str]:
    return _paragraphs(_docstring(source).value)


def _render_function(title: str, function: griffe.Function, described: dict[str, str]) -> Iterator[str]:
    if wrong := _arguments(function).keys() ^ _types(function).keys():
        raise ValueError(f"The Args section of {function.path} does not match these parameters: {sorted(wrong)}")
    for section in _sections(function):
        match section.kind.value:
            case "text":
                yield from _paragraphs(section.value)
            case "parameters":
                types = _types(function)
                arguments = [(name, types[name], text) for name, text in _arguments(function).items()]
                yield from _render_arguments(title, arguments, described)
            case "returns" | "yields" as kind:
                yield f"{kind.capitalize()}: {_unwrap(section.value[0].description)}"
            case "raises":
                yield from _render_errors(_errors(function))
            case kind:
                raise ValueError(f"The docstring of {function.path} has an unsupported section: {kind}")


def _render_arguments(title: str, arguments: list[Item], described: dict[str, str]) -> Iterator[str]:
    """List the arguments that are not common ones. Link to a description that is already on the page."""
    items = []
    repeated: dict[str, list[str]] = {}
    for name, annotation, text in arguments:
        if _is_common_argument(name, text):
            continue
        item = _render_item(name, annotation, text)
        if len(text) > REPEATED_CHARACTERS_MAX and (first := described.setdefault(item, title)) != title:
            repeated.setdefault(first, []).append(f"**`{name}`**")
        else:
            items.append(item)
    items += (f"- {', '.join(names)}: As for {_link(first)}." for first, names in repeated.items())
    if items:
        yield "\n".join(items)


def _render_errors(errors: list[tuple[str, str]]) -> Iterator[str]:
    """List the errors of a function, and only name the common ones."""
    common = [f"`{name}`" for name, text in errors if (name, text) in _common_errors()]
    own = [f"`{name}`: {text}" for name, text in errors if (name, text) not in _common_errors()]
    items = [*own, f"{', '.join(common)}."] if common else own
    yield f"Raises {items[0]}" if len(items) == 1 else "Raises:\n\n" + "\n".join(f"- {item}" for item in items)


def _render_item(name: str, annotation: object, text: str) -> str:
    return f"- **`{name}`** (`{_type(annotation)}`): {text}" if annotation else f"- **`{name}`**: {text}"


def _is_common_argument(name: str, text: str) -> bool:
    return name in COMMON_ARGUMENTS and (text == _common_arguments()[name] or DEFERRAL.fullmatch(text) is not None)


@cache
def _common_arguments() -> dict[str, str]:
    descriptions = _arguments(_client_method("get")) | _arguments(_client_method("put"))
    return {name: descriptions[name] for name in COMMON_ARGUMENTS}


@cache
def _common_errors() -> list[tuple[str, str]]:
    errors = dict.fromkeys(error for name in ("put", "get", "history") for error in _errors(_client_method(name)))
    return [error for name in COMMON_ERRORS for error in errors if error[0] == name]


def _client_method(name: str) -> griffe.Function:
    return _public_members(kvstore.AsyncClient)[name]


def _errors(function: griffe.Function) -> list[tuple[str, str]]:
    """Return the class and the description of each error that a docstring lists."""
    sections = (section for section in _sections(function) if section.kind is griffe.DocstringSectionKind.raises)
    return [(str(item.annotation), _unwrap(item.description)) for section in sections for item in section.value]


def _types(function: griffe.Function) -> dict[str, object]:
    return {parameter.name: parameter.annotation for parameter in _parameters(function)}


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
    """Format a signature without the types of its arguments. With `is_sync`, show the synchronous return type."""
    module = sys.modules[function.module.name]
    parts = []
    for parameter in _parameters(function):
        if parameter.kind is griffe.ParameterKind.keyword_only and "*" not in parts:
            parts.append("*")
        default = parameter.default
        if isinstance(constant := getattr(module, str(default), None), float):
            default = constant
        parts.append(_declaration(parameter.name, default))
    returns = re.sub(r"^Coroutine\[Any, Any, (.*)\]$", r"\1", _type(function.returns))
    return f"{_signature_text(name, parts)} -> {returns.removeprefix('Async') if is_sync else returns}"


def _signature_text(name: str, parts: list[str]) -> str:
    return textwrap.fill(f"{name}({', '.join(parts)})", SIGNATURE_COLUMNS, subsequent_indent="    ")


def _field(attribute: griffe.Attribute) -> str:
    return _declaration(attribute.name, attribute.value)


def _declaration(name: str, default: object) -> str:
    return name if default is None else f"{name}={_type(default)}".replace("msgspec.", "")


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
