"""Adapts the product to simulated processes, and removes costs that have nothing to do with disk faults."""

import random
from functools import cache
from types import SimpleNamespace

from kvstore.cluster.coordination.forwarding import primary_handoff
from kvstore.cluster.monitors import sickness
from kvstore.server.node import exits, node
from kvstore.storage.file_birth_time import file_birth_time
from kvstore.storage.shared_file import file
from kvstore.storage.sqlite import schema
from kvstore.storage.sqlite.writing import reserve
from tests.disk_faults import processes
from tests.specification.stores.environments import product_modules
from tests.specification.stores.virtual import _references_to_monotonic


class _NoHttpServer:
    """The sweep passes its requests directly to a node's router."""

    service = SimpleNamespace(audit=None)

    def __init__(self, *_: object, **__: object) -> None:
        pass

    async def start(self, *_: object) -> None:
        pass

    give_notice = stop = start


@cache
def patch_product() -> None:
    """Patch the product for good. Call this before forking the cases, because it is slow."""
    new = {
        id(exits.exit_now): processes.exit_now,
        id(exits.exit_within): lambda *_: None,
        id(file_birth_time): lambda path: processes.CURRENT.get().disk.birth_time(path) if path.exists() else "",
        id(random.SystemRandom): random.Random,
    }
    for module in product_modules():
        vars(module).update({name: new[id(old)] for name, old in vars(module).items() if id(old) in new})
    _references_to_monotonic()
    processes.install()
    _save_time()


def _save_time() -> None:
    node.HttpServer = _NoHttpServer
    node.Node._start_monitoring = lambda *_: None
    node.READY_WAIT_S = 0
    primary_handoff.HOLD_S = primary_handoff.POLL_S = 0.02
    sickness.TIMER_INTERVALS_S = (0.5,)
    file.IDENTIFY_RETRY_S = 0
    reserve.RESERVE_FILE_BYTES = 8 << 10
    schema.LOG_INDEX_BYTES = 36 << 10
