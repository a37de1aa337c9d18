"""An upgraded application must be able to start from the cache file that the previous release wrote."""

import shutil
from math import inf
from pathlib import Path

from kvstore.backends.credentials import Credentials
from kvstore.backends.namespace.store import NamespacedStore
from kvstore.client.mirrors.fallbacks import earlier_values
from kvstore.client.mirrors.saved.cache_file import CacheFile, cache_location
from kvstore.client.mirrors.state import MirrorSettings
from kvstore.client.stores import store_for_address


def cache_file_at(path: Path) -> CacheFile:
    address = "http://n2.invalid:7001,http://n1.invalid:7001"
    store = NamespacedStore(store_for_address(address, Credentials("token")), "shop/")
    return CacheFile(cache_location(path, store, "flags/"), MirrorSettings("flags/", inf, 10_000, 5, True), {}, float)


def test_format_1_is_read(tmp_path: Path) -> None:
    """The second record of the sample changes one key and deletes another."""
    values = cache_file_at(shutil.copy(Path(__file__).with_name("mirror-1.cache"), tmp_path)).load()
    assert {key: (each.value, each.version, earlier_values(each)) for key, each in values.items()} == {
        "flags/ä": (b"\xff\x00", "0000000000000001", []),
        "flags/checkout": (b"True", "0000000000000002", [("0000000000000001", b"true")]),
    }
