"""Takes a sample of each step in a process that generates load."""

import time

import gevent

from kvstore.loadtest.samples import Sample

TICK_S = 0.005
"""How often the recorder checks that the process runs its timers on time."""


class StepRecorder:
    def __init__(self) -> None:
        self.current: Sample | None = None
        self._samples: dict[int, Sample] = {}
        self._began_s = 0.0
        self._processor_s = 0.0
        self._ticking: gevent.Greenlet | None = None

    def begin(self, number: int, slow_ms: float) -> Sample:
        """End the current step, and begin the step with this number."""
        self.end()
        self.current = self._samples[number] = Sample(slow_ms)
        self._began_s, self._processor_s = time.perf_counter(), time.process_time()
        self._ticking = gevent.spawn(_measure_lateness, self.current)
        return self.current

    def end(self) -> None:
        if self.current is not None and self._ticking is not None:
            self._ticking.kill(block=False)
            self.current.seconds = time.perf_counter() - self._began_s
            self.current.processor_s = time.process_time() - self._processor_s
            self.current = None

    def record(self, name: str, ms: float, has_failed: bool, due_in: Sample | None = None) -> None:
        """Count a request in the step in which it was due, which by default is the current one."""
        if (sample := due_in or self.current) is not None:
            sample.add(name, ms, has_failed)
        if self.current is not None and not has_failed:
            self.current.responses += 1

    def take(self) -> dict[int, Sample]:
        """End the current step, and remove and return all samples by the number of their step."""
        self.end()
        samples, self._samples = self._samples, {}
        return samples


def _measure_lateness(sample: Sample) -> None:
    tolerance_s = sample.slow_ms / 2000
    while True:
        began_s = time.perf_counter()
        gevent.sleep(TICK_S)
        sample.late_s += max(0.0, time.perf_counter() - began_s - TICK_S - tolerance_s)
