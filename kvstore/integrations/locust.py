"""A Locust user whose `client` is the synchronous kvstore client. See examples/locustfile.py for a scenario."""

from kvstore.process.redaction import redact_message

try:  # Locust comes first, because it monkey-patches the standard library.
    from locust import User
    from locust.env import Environment
    from locust.exception import RescheduleTask, StopTest
except ModuleNotFoundError as missing:
    raise ModuleNotFoundError(
        'Missing dependency: KvstoreUser needs Locust, which is in the "loadtest" extra of kvstore. '
        "Run pip install '.[loadtest]' in a checkout of kvstore.",
        name=missing.name,
    ) from missing

import logging
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import cache
from typing import Any

import kvstore
from kvstore.integrations.measured_client import Call, measured

__all__ = ["CallFailed", "KvstoreUser"]

log = logging.getLogger(__name__)
_logged_codes: set[str] = set()


class CallFailed(Exception):
    """A failure in Locust's statistics. Its text is the error code, and `__cause__` is the original error."""


class KvstoreUser(User):
    """A Locust user with its own kvstore client, whose calls appear in Locust's statistics.

    The type of each entry is the operation, such as `get` or `lock.acquire`, and its name is the consistency level at
    which the call ran. The name also has the `r`, `w` or bound that the call named, as in `weak r=all` and
    `bounded max_staleness=2s`.

    A missing key, `ConditionFailed` and `LockHeld` count as successes. Other errors count as failures, grouped by error
    code. All errors are raised as in an application. If the scenario does not catch a `KvstoreError` that counts as a
    failure, the task ends, and the user continues with its next task.

    A listing counts once, when it ends or is dropped. A batch fails if one of its operations does. Waiting for an event
    and reading a mirror count only if they fail. The name is `none` for watches, mirrors and observers, and `default`
    for a failed call that specified no level, if no earlier response has shown which level the nodes use.

    The client connects to Locust's `--host`, or else to the class's `host`, or else to `KVSTORE_ENDPOINTS`.
    """

    abstract = True
    client: kvstore.Client
    """The synchronous client. It is closed when the user has stopped, after `on_stop()`."""
    connect_options: Mapping[str, Any] = {}
    """Keyword arguments for `kvstore.connect()`, such as `{"consistency": "weak", "timeout": 2}`."""

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        host: object = cls.host
        if isinstance(host, list | tuple):  # Locust's web interface needs a string.
            cls.host = ",".join(host)

    def __init__(self, environment: Environment) -> None:
        super().__init__(environment)
        try:
            client = kvstore.connect(environment.host or self.host or None, **self.connect_options)
        except (TypeError, ValueError) as error:
            if environment.web_ui is None:  # Locust would exit with 0. In the web interface, the test can start again.
                environment.process_exit_code = 2
            raise StopTest(f"Cannot create the kvstore client of {type(self).__name__}: {error}") from None
        self._own_client = client  # A scenario may replace `client` with a namespace.
        self.client = measured(client, self._report_call)

    def run(self) -> None:  # type: ignore[misc]
        """Run the user and close its client. Unlike `on_stop()`, this does not rely on a scenario to call `super()`."""
        for name in ("on_start", "on_stop"):  # Locust handles RescheduleTask only in tasks.
            setattr(self, name, _ignoring_failures(getattr(self, name)))
        with self._own_client:
            super().run()  # type: ignore[no-untyped-call]

    def _report_call(self, call: Call) -> None:
        failure = None
        if (error := call.failure) is not None:
            code = error.code if isinstance(error, kvstore.KvstoreError) else type(error).__name__
            failure = CallFailed(code)
            failure.__cause__ = error
            if code not in _logged_codes:
                _logged_codes.add(code)
                log.warning("First failure with the code %s, in %s: %s", code, call.operation, redact_message(error))
            if isinstance(error, kvstore.KvstoreError) and not isinstance(error, RescheduleTask):
                kind: type = type(error)
                error.__class__ = _ending_the_task(kind)
        self.environment.events.request.fire(
            request_type=call.operation,
            name=call.name,
            response_time=call.seconds * 1000,
            response_length=call.response_bytes,
            exception=failure,
            context=self.context(),
        )


@cache
def _ending_the_task(kind: type) -> type:
    """Return a subclass of an error that a scenario catches as usual, but that Locust does not list as an exception."""
    return type(kind.__name__, (kind, RescheduleTask), {"__module__": kind.__module__})


def _ignoring_failures(hook: Callable[[], object]) -> Callable[[], None]:
    def run_hook() -> None:
        with suppress(RescheduleTask):
            hook()

    return run_hook
