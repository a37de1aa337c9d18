"""Lists the steps of `make test-protocol`, which guard the path of a write.

The mutants of that path choose the specification's areas and the simulator's faults, so a new mutant is covered too.
"""

from collections.abc import Iterator
from itertools import batched

from tests.campaign.runner import Step
from tests.simulation.faults import BY_NAME
from tests.specification.mutants import FILES, Mutant, load

SOURCE = (
    *(f"cluster/{name}" for name in ("commands/", "protocol/", "replica/", "transactions/", "outbox/", "quotas/")),
    *(f"cluster/coordination/{name}" for name in ("coordinator", "forwarding/", "writing/", "weak_writing/")),
    *(f"cluster/history/{name}" for name in ("enforcement", "lease")),
    *(f"cluster/model/{name}" for name in ("operations", "intents", "outbox", "quotas", "consistency_policies")),
    *(f"kvstore/server/http/{name}" for name in ("handlers/commands/", "pipeline/", "handlers/keys/")),
    *(f"kvstore/server/http/handlers/multi_key/{name}" for name in ("batch", "txn", "prefixes")),
    *(f"kvstore/server/http/parsing/{name}" for name in ("conditions", "policy_defaults", "route_headers")),
    "kvstore/api/idempotency/",
)
"""How the paths of the source files start that decide how a write runs."""
OTHER_SIMULATOR_MUTANTS = (
    *("mirror-", "bounded-", "listing-", "digest", "summaries-", "keys-on-disk-", "refill-"),
    *("sick-", "no-relay", "requests-stay-", "restarted-neighbour-", "unreachable-node-"),
    *("vote-", "old-folder-", "doubtful-log-", "copy-taken-", "recovery-"),
    *("finish-without-", "late-accept-", "two-commits-", "abort-", "moved-rows-"),
)
"""How the names start of the mutants in reads, failure detection, recovery and membership changes."""
MUTANTS_PER_STEP = 15
SEEDS = 40
SEEDS_PER_STEP = 20
RETRIES_WITH_PREVIOUS_RELEASE = ("repeated_writes", "retries_across_settings", "uuid_request_ids")


def specification_mutants() -> list[Mutant]:
    return [mutant for mutant in load(FILES) if mutant.file.startswith(SOURCE)]


def write_path_steps() -> Iterator[Step]:
    for run in sorted({mutant.run for mutant in specification_mutants()}):
        store, area = run.split()
        yield Step("protocol specification", run, f"tests.specification {store} --area {area} --quick --no-shrink")
    simulated = (name for name in BY_NAME if not name.startswith(OTHER_SIMULATOR_MUTANTS))
    for names in batched(simulated, MUTANTS_PER_STEP):
        yield Step("protocol faults", names[0], f"tests.simulation.faults --and-unchanged {' '.join(names)}")
    for first in range(0, SEEDS, SEEDS_PER_STEP):
        yield Step("protocol seeds", str(first), f"tests.simulation.campaign --first {first} --seeds {SEEDS_PER_STEP}")
    yield Step("protocol refusals", "all", "pytest -q tests/refusals")
    yield Step("protocol formats", "pinned", "pytest -q tests/contracts/formats")
    yield Step("protocol formats", "released", "pytest -q tests/contracts/released")
    files = " ".join(f"tests/e2e/cluster/test_{name}.py" for name in RETRIES_WITH_PREVIOUS_RELEASE)
    yield Step("protocol retries", "mixed", f"pytest -q {files}")
