from itertools import product

from kvstore.cluster.watching.change_log import VALUE_BYTES_MAX, ChangeLog
from kvstore.storage.record import Record
from tests.support.in_process_cluster import form_cluster


async def test_inlined_entry_of_an_ordinary_put_equals_the_general_one() -> None:
    services = (await form_cluster()).nodes[0].services
    values = (None, b"", b"small", bytes(VALUE_BYTES_MAX + 1))
    records = [
        Record(9, version, False, value, fences=fences)
        for version, value, fences in product((5, 7), values, (None, {"lock": 1}))
    ]
    for before, record in product([None, *records], records):
        log = ChangeLog(services, boot_id=1)
        log.add([(b"key", before, record)], ticket=1)
        assert (log._pages[0][0] if log._pages else None) == log._entry_of(0, b"key", before, record)
