"""Notices when a load test did not generate the load that was planned. Locust itself only logs that."""

import gevent
from locust.runners import MasterRunner, Runner

POLL_S = 0.5
"""Locust looks for missing workers once a second."""


class Completion:
    """Follows one test in the process that controls it, which is the master or a standalone process."""

    def __init__(self) -> None:
        self._has_reached_end = False
        self._had_users_at_end = True
        self._workers: set[str] = set()
        self._lost: set[str] = set()
        self._master: MasterRunner | None = None
        self._watching: gevent.Greenlet | None = None

    def begin(self, runner: Runner | None) -> None:
        if isinstance(runner, MasterRunner):
            self._master = runner
            self._watching = gevent.spawn(self._watch, runner)

    def reach_end(self, *, has_users: bool = True) -> None:
        """Record that the load has run for as long as planned, and whether users were still running."""
        self._has_reached_end, self._had_users_at_end = True, has_users

    def stop_load(self) -> None:
        """Look at the workers for the last time before they are told to stop, which makes them leave the master."""
        if self._watching is not None and self._master is not None:
            self._watching.kill(block=False)
            self._watching = None
            self._look(self._master)

    def end(self) -> None:
        """Add the workers that died in the last seconds. Locust has waited for them until their heartbeat timed out."""
        if self._master is not None:
            self._lost |= self._workers & {worker.id for worker in self._master.clients.missing}

    def problems(self, *, is_scheduled: bool, is_interrupted: bool) -> list[str]:
        """Return the reasons why the test is inconclusive. A test that is not scheduled may be stopped at any time."""
        problems = []
        if self._lost:
            problems.append(
                f"Lost workers: {len(self._lost)} of {len(self._workers)} exited or stopped responding, so some of "
                "the load and its measurements are missing. Check their memory, processor time and network."
            )
        if is_scheduled and not self._has_reached_end:
            problems.append(
                "The load test was interrupted before its scheduled end."
                if is_interrupted
                else "The load ended before its scheduled end. See Locust's log for the reason."
            )
        if not self._had_users_at_end:
            problems.append("No user was running at the scheduled end, so the load ended early. See Locust's log.")
        return problems

    def _watch(self, master: MasterRunner) -> None:
        while True:
            self._look(master)
            gevent.sleep(POLL_S)

    def _look(self, master: MasterRunner) -> None:
        present = set(master.clients) - {worker.id for worker in master.clients.missing}
        self._workers |= present
        self._lost |= self._workers - present
