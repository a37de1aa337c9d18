"""Whom a client trusts, and how it shows who it is: the one place that makes its SSL context and its header.

Files are read again when they change. While what is there is of no use, such as a new certificate beside the old key,
what was read before stays in use.
"""

from __future__ import annotations

import os
import re
import ssl
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import astuple, dataclass
from functools import cached_property
from pathlib import Path
from typing import Any, Generic, TypeVar

File = str | os.PathLike[str]
T = TypeVar("T")

VARIABLES = {name: f"KVSTORE_{name.upper()}" for name in ("token", "token_file", "ca", "cert", "key")}


def option_names(name: str) -> str:
    """For advice: the flag, the variable and the argument."""
    return f"--{name.replace('_', '-')}, {VARIABLES[name]} or {name}="


@dataclass(frozen=True, repr=False)
class Credentials:
    """A token, and the names of files. Empty is what was not given."""

    token: str = ""
    token_file: str = ""
    ca: str = ""
    """The authorities that nodes' certificates are of; the system's if empty."""
    cert: str = ""
    key: str = ""
    """Of `cert`, unless it stands in that file."""

    @classmethod
    def resolve(cls, environ: Mapping[str, str], **given: File | None) -> Credentials:
        """What is given, and for what is None what the environment says. Raises ValueError, TypeError."""
        settings = {name: _unquoted(os.fsdecode(text)) for name, text in given.items() if text is not None}
        if "token" in settings or "token_file" in settings:
            settings = {"token": "", "token_file": ""} | settings
        settings = {name: _unquoted(environ.get(variable, "")) for name, variable in VARIABLES.items()} | settings
        token = settings.pop("token")
        if not re.fullmatch("[!-~]*", token):
            raise ValueError("the token (KVSTORE_TOKEN or token=) must be one word of ASCII characters: give it alone")
        files = {name: _absolute_path(text) for name, text in settings.items()}
        if file := files["token_file"]:
            file_token = _read_token(file)
            if token and token != file_token:
                raise ValueError(
                    "a token and the file of another are given (KVSTORE_TOKEN, KVSTORE_TOKEN_FILE): give one"
                )
            token, files["token_file"] = ("", file) if os.path.isfile(file) else (file_token, "")  # a pipe is read once
        return cls(token, **files)

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickles without what was made of the files."""
        return type(self), astuple(self)

    @property
    def scheme(self) -> str:
        """Of addresses that name none."""
        return "https" if self.ca or self.cert else "http"

    def as_environment(self) -> dict[str, str]:
        """The same as an environment, for a process that is started."""
        return {variable: getattr(self, name) for name, variable in VARIABLES.items() if getattr(self, name)}

    def check(self, endpoints: Iterable[str]) -> None:
        """Raises ValueError where a file that these endpoints need is of no use."""
        self.headers()
        if any(endpoint.startswith("https:") for endpoint in endpoints):
            self.context()

    def headers(self) -> dict[str, str]:
        """What says who asks. Raises ValueError, but never after it has once succeeded."""
        token = self._token.current() if self.token_file else self.token
        return {"Authorization": f"Bearer {token}"} if token else {}

    def context(self) -> ssl.SSLContext:
        """For https. Raises likewise."""
        return self._context.current()

    @cached_property
    def _token(self) -> _ReloadedFromFiles[str]:
        return _ReloadedFromFiles(lambda: _read_token(self.token_file), self.token_file)

    @cached_property
    def _context(self) -> _ReloadedFromFiles[ssl.SSLContext]:
        return _ReloadedFromFiles(self._new_context, self.ca, self.cert, self.key)

    def _new_context(self) -> ssl.SSLContext:
        from kvstore.tls import pem  # noqa: PLC0415 - only who speaks TLS pays for it

        with _naming_options_on_error("ca"):
            trusted = pem.certificates_pem(*pem.read_certificates(Path(self.ca))).decode() if self.ca else None
            context = ssl.create_default_context(cadata=trusted)
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # an authority need not be a root
        if self.ca:
            # Python 3.13 turns strict checks on, and they reject an authority without keyUsage, such as one made by
            # plain `openssl req -x509`. Nodes, curl and older Pythons accept it, and the user has named it.
            context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        if self.cert:
            with _naming_options_on_error("cert", "key"):
                chain, key = pem.read_pair(Path(self.cert), Path(self.key or self.cert))
                with pem.as_file(pem.key_pem(key) + pem.certificates_pem(*chain)) as pem_file:
                    context.load_cert_chain(pem_file)
        elif self.key:
            raise ValueError(f"a private key is given without its certificate: name that with {option_names('cert')}")
        return context


NO_CREDENTIALS = Credentials()


class _ReloadedFromFiles(Generic[T]):
    """What is made of some files."""

    def __init__(self, load: Callable[[], T], *files: str) -> None:
        self._load = load
        self._files = list(filter(os.path.isfile, files))
        self._loaded_stamps = self._stamps()
        self._value = load()

    def current(self) -> T:
        with suppress(OSError, ValueError):
            if (stamps := self._stamps()) != self._loaded_stamps:
                self._loaded_stamps = stamps
                self._value = self._load()
        return self._value

    def _stamps(self) -> list[tuple[int, int, int]]:
        return [(status.st_ino, status.st_size, status.st_ctime_ns) for status in map(os.stat, self._files)]


def _unquoted(text: str) -> str:
    """Return the text without the quotes and white space that an env file may leave around it."""
    if not text:
        return text
    from kvstore.api.text_values import strip_quotes  # noqa: PLC0415 - this loads the table of all node settings

    return strip_quotes(text)


def _absolute_path(text: str) -> str:
    """One that holds when the program changes its folder. What is not there stays as it is: it may be a secret."""
    path = os.path.expanduser(text)
    return str(Path(path).absolute()) if os.path.exists(path) else text


@contextmanager
def _naming_options_on_error(*names: str) -> Iterator[None]:
    try:
        yield
    except (OSError, ValueError) as error:
        raise ValueError(f"{error} (see {'; '.join(map(option_names, names))})") from None


def _read_token(file: str) -> str:
    from kvstore.api.text_files import read_token, redact_path  # noqa: PLC0415 - see _bare

    try:
        return read_token(Path(file))
    except (OSError, ValueError) as error:
        reason = error.strerror if isinstance(error, OSError) else error
        advice = f"{option_names('token_file')} takes the name of a file, KVSTORE_TOKEN the token itself"
        raise ValueError(f"no token can be read from {redact_path(file)} ({reason}): {advice}") from None
