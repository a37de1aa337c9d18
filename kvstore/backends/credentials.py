"""A client's credentials: its access token, its TLS certificate and the CAs that it trusts.

This module is the only place that builds the client's SSL context and Authorization header. Files are reloaded when
they change. While the files are unusable, for example a new certificate beside the old key, the previous contents stay
in use.
"""

import os
import re
import ssl
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import astuple, dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

from kvstore.api.parsers.addresses import is_remote
from kvstore.backends.tls_error_queue import IsolatedSSLObject
from kvstore.process.interruptions import raise_if_interruption

File = str | os.PathLike[str]

FILE_SETTINGS = ("token_file", "ca", "cert", "key")
VARIABLES = {name: f"KVSTORE_{name.upper()}" for name in ("token", *FILE_SETTINGS)}


def option_names(name: str) -> str:
    """Return the flag, the environment variable and the Python argument that set a credential, for use in error
    messages.
    """
    return f"--{name.replace('_', '-')}, {VARIABLES[name]} or {name}="


@dataclass(frozen=True, repr=False)
class Credentials:
    """A client's access token and the paths of its credential files. An empty string means "not set"."""

    token: str = ""
    token_file: str = ""
    ca: str = ""
    """The file of the CAs that sign the nodes' certificates. If empty, the system's CAs are trusted."""
    cert: str = ""
    key: str = ""
    """The file of the private key for `cert`. If empty, the key is read from the certificate file."""

    @classmethod
    def resolve(cls, environ: Mapping[str, str], **given: File | None) -> Credentials:
        """Build credentials from the given arguments, using the environment for those that are None or missing.

        Raise ValueError for an invalid or conflicting token, and TypeError for an argument that is not a string or a
        path.
        """
        settings = {name: _unquoted(os.fsdecode(text)) for name, text in given.items() if text is not None}
        if "token" in settings or "token_file" in settings:
            settings = {"token": "", "token_file": ""} | settings
        settings = {name: _unquoted(environ.get(variable, "")) for name, variable in VARIABLES.items()} | settings
        token = settings.pop("token")
        if not re.fullmatch("[!-~]*", token):
            raise ValueError("Invalid token (KVSTORE_TOKEN or token=): a token is one word of ASCII characters")
        files = {name: absolute_path(text) for name, text in settings.items()}
        if file := files["token_file"]:
            file_token = _read_token(file)
            if token and token != file_token:
                raise ValueError(
                    "Conflicting tokens: the token (KVSTORE_TOKEN) differs from the one in the token file "
                    "(KVSTORE_TOKEN_FILE). Set only one of them"
                )
            if os.path.isfile(file):
                token = ""
            else:  # A pipe can be read only once, so the token is kept instead of the path.
                token = file_token
                files["token_file"] = ""
        return cls(token, **files)

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle only the settings, without the cached token and SSL context."""
        return type(self), astuple(self)

    def default_scheme(self, host: str, has_login: bool = False) -> str:
        """Return the URL scheme for an address that has none.

        It is https if a CA or a certificate is set, or if a token or the address's login would leave this machine.
        """
        has_secret = has_login or self.token or self.token_file
        return "https" if self.ca or self.cert or (has_secret and is_remote(host)) else "http"

    def as_environment(self) -> dict[str, str]:
        """Return the credentials as environment variables for a child process."""
        return {variable: getattr(self, name) for name, variable in VARIABLES.items() if getattr(self, name)}

    def check(self, endpoints: Iterable[str]) -> None:
        """Raise ValueError if a credentials file that these endpoints need is unusable."""
        self.headers()
        if any(endpoint.startswith("https:") for endpoint in endpoints):
            self.context()

    def headers(self) -> dict[str, str]:
        """Return the Authorization header, or no headers if there is no token.

        Raise ValueError if the token file is unusable and has never been read successfully.
        """
        token = self.current_secret()
        return {"Authorization": f"Bearer {token}"} if token else {}

    def current_secret(self) -> str:
        return self._token.current() if self.token_file else self.token

    def cached_secret(self) -> str:
        """Return the secret without checking the token file. A request that is sent later has it or a newer one."""
        return self._token.value if self.token_file else self.token

    def context(self) -> ssl.SSLContext:
        """Return the SSL context for HTTPS. Raise ValueError if the files are unusable and have never been loaded
        successfully.
        """
        if not isinstance(context := self._context.current(), ssl.SSLContext):  # gevent has replaced the class since.
            vars(self).pop("_context", None)
            return self._context.current()
        return context

    @cached_property
    def _token(self) -> _ReloadedFromFiles[str]:
        return _ReloadedFromFiles(lambda: _read_token(self.token_file), self.token_file)

    @cached_property
    def _context(self) -> _ReloadedFromFiles[ssl.SSLContext]:
        return _ReloadedFromFiles(self._new_context, self.ca, self.cert, self.key)

    def _new_context(self) -> ssl.SSLContext:
        from kvstore.tls import pem  # noqa: PLC0415 - slow to import, and needed only for TLS

        with _naming_options_on_error("ca"):
            trusted = pem.certificates_pem(*pem.read_certificates(Path(self.ca))).decode() if self.ca else None
            context = ssl.create_default_context(cadata=trusted)
        context.sslobject_class = IsolatedSSLObject
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # An intermediate CA may be trusted directly.
        if self.ca:
            # Python's default strict checks reject a CA without keyUsage, such as one made by
            # plain `openssl req -x509`. Nodes and curl accept it, and the user has named it.
            context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        if self.cert:
            with _naming_options_on_error("cert", "key"):
                chain, key = pem.read_pair(Path(self.cert), Path(self.key or self.cert))
                with pem.as_file(pem.key_pem(key) + pem.certificates_pem(*chain)) as pem_file:
                    context.load_cert_chain(pem_file)
        elif self.key:
            raise ValueError(f"Missing client certificate: a private key was given, so also set {option_names('cert')}")
        return context


NO_CREDENTIALS = Credentials()


class _ReloadedFromFiles[T]:
    """A value that is loaded from some files, and is reloaded whenever one of the files changes."""

    def __init__(self, load: Callable[[], T], *files: str) -> None:
        self._load = load
        self._files = list(filter(os.path.isfile, files))
        self._loaded_stamps = self._stamps()
        self.value = load()

    def current(self) -> T:
        stamps = self._loaded_stamps
        try:
            if (stamps := self._stamps()) != self._loaded_stamps:
                self.value = self._load()
        except (OSError, ValueError) as error:
            raise_if_interruption(error)
        self._loaded_stamps = stamps
        return self.value

    def _stamps(self) -> list[tuple[int, int, int]]:
        return [(status.st_ino, status.st_size, status.st_ctime_ns) for status in map(os.stat, self._files)]


def _unquoted(text: str) -> str:
    """Return the text without the quotes and white space that an env file may leave around it."""
    if not text:
        return text
    from kvstore.api.parsers.text_values import strip_quotes  # noqa: PLC0415 - this loads the table of all node settings

    return strip_quotes(text)


def absolute_path(text: str) -> str:
    """Return an absolute path, which stays valid if the program changes its working directory.

    Text that names no existing file is returned unchanged, because it may be a secret that was passed by mistake.
    """
    path = os.path.expanduser(_unquoted(text))
    return str(Path(path).absolute()) if os.path.exists(path) else text


@contextmanager
def _naming_options_on_error(*names: str) -> Iterator[None]:
    try:
        yield
    except (OSError, ValueError) as error:
        raise ValueError(f"{error} (check these settings: {'; '.join(map(option_names, names))})") from None


def _read_token(file: str) -> str:
    from kvstore.api.parsers.text_files import read_token, redact_path  # noqa: PLC0415 - see _unquoted

    try:
        return read_token(Path(file))
    except ValueError as error:
        raise ValueError(
            f"Invalid token file {redact_path(file)}: {error} (see {option_names('token_file')})"
        ) from None
    except OSError as error:
        advice = f"{option_names('token_file')} must be a file path; to pass the token itself, use KVSTORE_TOKEN"
        raise ValueError(f"Cannot read the token file {redact_path(file)} ({error.strerror}): {advice}") from None
