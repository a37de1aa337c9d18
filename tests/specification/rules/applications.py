"""The base of the rules that do not use the shared model, such as those for an adapter or a gateway."""

from collections.abc import Callable, Coroutine
from typing import Any

import kvstore
from tests.specification.comparison import require
from tests.specification.machine import Machine, step
from tests.specification.model.state import Refused, Undecided

TOLERANCE_S = 0.04
"""These rules make few calls in a step, so they can come this close to an expiry."""
WAIT_S_MAX = 8.0
"""A longer wait costs too much, because a gateway keeps polling a file."""


def application_step(when: Callable[[Any], object] = lambda _: True, weight: float = 1.0) -> Callable[[Any], Any]:
    return step(when=when, weight=weight, has_caller=False)


async def run_inline(function: Callable[..., Any], /, *arguments: Any, **options: Any) -> Any:
    """Stand in for a worker thread, which virtual time does not have."""
    return function(*arguments, **options)


def _finish(work: Coroutine[Any, Any, Any]) -> Any:
    """Run a coroutine outside the event loop, because the synchronous client inside it runs that loop itself."""
    try:
        work.send(None)
    except StopIteration as stop:
        return stop.value
    raise RuntimeError("The coroutine waited for something other than its worker thread.")


class ApplicationRules(Machine):
    def begin(self) -> None:
        """Start the store without the rules and the tokens that all other areas share."""
        if not self.environment.is_virtual:
            raise Undecided("these rules need virtual time")
        own = {name for each in type(self).mro() if issubclass(each, ApplicationRules) for name in vars(each)}
        self.rules = {name: rule for name, rule in self.rules.items() if name in own}
        Machine.begin(self)
        self.store.tolerance_s = TOLERANCE_S

    def audit(self) -> None:
        """A rule class extends this to compare its own keys."""

    def check_everything(self) -> None:
        """A rule class extends this to look for keys that should not exist."""

    def token_for(self, *prefixes: str) -> str | None:
        """Return an access token with only the permissions that the manual asks for."""
        if not self.store.is_cluster:
            return None
        allowed = [f"--allow={permission}:{prefix}" for prefix in prefixes for permission in ("read", "write")]
        name = f"application-{next(self.environment.numbers)}"
        return self.command("token", "create", name, *allowed, "--offline=1h", "-o", "json").json["token"]

    def stored_keys(self, prefix: str) -> list[str]:
        return [entry.key for entry in self.succeed(self.client.list, prefix)]

    def note(self, title: str, *arguments: Any, result: Any, **options: Any) -> None:
        self._trace.append((f"    {title}", arguments, options, result))

    def invoke(self, owner: Any, name: str, *arguments: Any, **options: Any) -> Any:
        """Call a method of an adapter, and return its result or its error."""
        try:
            result = getattr(owner, name)(*arguments, **options)
            result = _finish(result) if isinstance(result, Coroutine) else result
        except Exception as error:
            result = error
        self.note(f"{type(owner).__name__}.{name}", *arguments, result=result, **options)
        return result

    def require_same(self, what: str, expected: Any, actual: Any) -> None:
        """Compare the types too, because 1, 1.0 and True are equal. Errors are compared only by their class."""
        if isinstance(expected, Refused):
            is_same = isinstance(actual, tuple(getattr(kvstore, name) for name in expected.args))
        elif isinstance(expected, Exception):
            is_same = type(actual) is type(expected)
        else:
            is_same = expected == actual and repr(expected) == repr(actual)
        require(is_same, f"{what} differs", (expected, actual))

    def wait_near_a_deadline(self) -> None:
        """Wait until just before or just after one of the next deadlines, or else for a moment."""
        left = sorted(time - self.model.now for time in self.deadlines() if 0 < time - self.model.now < WAIT_S_MAX)
        self.settle(max(self.dice.choice(left[:3] or [0.5]) - self.dice.one_of(0, 0, 0.15), 0))
