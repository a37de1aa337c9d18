"""The presets of the register model, and the function that checks one schedule."""

from tests.simulation.protocol.linearizability import is_linearizable
from tests.simulation.protocol.register_model import RegisterModel, Rules, ScheduleOptions

PRESETS = {
    "strong only": ScheduleOptions(),
    "strong and weak": ScheduleOptions(weak=0.25),
    "weak, clocks far apart": ScheduleOptions(weak=0.25, skew=400),
    "deferred writes": ScheduleOptions(
        weak=0.4, deferred_writes=True, deletes=0.3, purges=0.15, restarts=0.02, relay=0.15, skew=100, calls=12
    ),
    "early replies": ScheduleOptions(early_replies=True, weak=0.1, deferred_writes=True, relay=0.15, loss=0.15),
    "many copies": ScheduleOptions(relay=0.3, duplicate=0.5, concurrency=6, calls=16),
    "lossy": ScheduleOptions(loss=0.2, weak=0.1, concurrency=5, calls=16),
    "two proposers and relays": ScheduleOptions(
        loss=0.0,
        crash=0.0,
        duplicate=0.0,
        relay=0.5,
        concurrency=2,
        calls=8,
        stride=16,
        kinds=(25, 0, 75),
        own_first=0.7,
    ),
    "deletions": ScheduleOptions(deletes=0.6, purges=0.25, restarts=0.02, relay=0.2, kinds=(30, 45, 25), calls=12),
    "deletions and weak": ScheduleOptions(
        deletes=0.5, purges=0.25, restarts=0.02, relay=0.15, weak=0.35, kinds=(35, 40, 25), calls=12, loss=0.1
    ),
    "deletions, few at a time": ScheduleOptions(
        deletes=0.5, purges=0.15, relay=0.3, weak=0.4, kinds=(35, 40, 25), calls=8, concurrency=2, skew=12
    ),
    "expiring": ScheduleOptions(expiring=0.7, relay=0.15, kinds=(50, 20, 30), calls=12),
    "expiring and weak": ScheduleOptions(expiring=0.5, weak=0.35, relay=0.15, kinds=(50, 20, 30), calls=12, skew=100),
    "expiring and purged": ScheduleOptions(
        expiring=0.5, weak=0.25, deletes=0.2, purges=0.25, restarts=0.02, relay=0.15, kinds=(45, 25, 30), calls=12
    ),
    "fenced": ScheduleOptions(fenced=0.7, relay=0.15, kinds=(20, 60, 20)),
    "fenced and weak": ScheduleOptions(fenced=0.6, weak=0.35, relay=0.15, kinds=(20, 60, 20), skew=100),
    "fenced, replicas cut off": ScheduleOptions(
        fenced=1.0,
        weak=0.4,
        loss=0.0,
        crash=0.0,
        duplicate=0.0,
        relay=0.2,
        merge=0.0,
        kinds=(0, 100, 0),
        calls=18,
        concurrency=2,
        skew=1,
        stride=16,
        own_first=0.7,
        isolation=0.08,
    ),
    "fenced, one replica missed the token": ScheduleOptions(
        fenced=0.8, relay=0.1, kinds=(20, 70, 10), calls=8, starts_with_missed_fence=True
    ),
    "fenced, deleted and purged": ScheduleOptions(
        fenced=0.6,
        deletes=0.4,
        expiring=0.2,
        purges=0.25,
        restarts=0.02,
        weak=0.25,
        relay=0.15,
        kinds=(15, 65, 20),
        calls=12,
    ),
    "fenced reads": ScheduleOptions(fenced=0.7, fenced_reads=0.7, relay=0.15, kinds=(45, 45, 10)),
    "fenced reads, and weak": ScheduleOptions(
        fenced=0.6, fenced_reads=0.7, weak=0.35, relay=0.15, kinds=(45, 45, 10), skew=100
    ),
    "fenced reads, one replica missed the token": ScheduleOptions(
        fenced=0.8, fenced_reads=0.8, relay=0.2, kinds=(45, 45, 10), calls=8, starts_with_missed_fence=True
    ),
    "fenced reads, deleted and purged": ScheduleOptions(
        fenced=0.2,
        fenced_reads=0.3,
        deletes=0.5,
        expiring=0.2,
        purges=0.25,
        restarts=0.02,
        weak=0.25,
        relay=0.15,
        kinds=(45, 45, 10),
        calls=12,
    ),
}


def is_correct(seed: int, options: ScheduleOptions, rules: Rules) -> bool:
    """Return True if the schedule is linearizable, converges, and respects fencing tokens."""
    model = RegisterModel(seed, options, rules)
    try:
        model.run()
    except AssertionError:
        return False
    if not (model.converges() and model.keeps_fences()):
        return False
    return model.survives_purge() and model.keeps_fences() and is_linearizable(model.history)
