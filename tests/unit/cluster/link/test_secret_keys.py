"""A secret file gives the same key in every release. Otherwise the nodes would reject each other in an upgrade."""

import codecs
import random
from collections.abc import Iterator
from hashlib import sha256
from itertools import product
from pathlib import Path

import pytest

from kvstore.api.parsers.text_values import secret
from kvstore.cluster.link.handshake import normalize_secret

ENCODINGS = ["utf-8", "utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be"]
TEXTS = ["0123456789abcdef" * 2, "first line of it\r\nsecond line", "schlüssel für den Cluster", "密钥" * 9, "a🔑" * 9]
PADDINGS = ["", "\n", "\r\n", " \t\n\n", "\xa0"]


def saved_files() -> Iterator[bytes]:
    for text, encoding, mark, before, after in product(TEXTS, ENCODINGS, ["", "\ufeff"], PADDINGS, PADDINGS):
        yield (mark + before + text + after).encode(encoding)
    yield TEXTS[2].encode("cp1252")


def random_files() -> Iterator[bytes]:
    """Yield random bytes, most of which start like a text encoding."""
    rng = random.Random(1)
    starts = [b"", codecs.BOM_UTF8, codecs.BOM_LE, codecs.BOM_BE, codecs.BOM_UTF32_LE, b"\0", b"a\0", b"a\0\0\0"]
    for start, size, _ in product(starts, range(16, 48), range(20)):
        yield start + rng.randbytes(size)


def digest_of_keys(files: Iterator[bytes]) -> str:
    return sha256(" ".join(normalize_secret(content.strip()).hex() for content in files).encode()).hexdigest()


def test_keys_are_those_that_release_0_6_0_computed() -> None:
    assert digest_of_keys(saved_files()) == "ec3b71e6e2ea3a1db3388437e24c5e48320e3424c06890a71bd767fe17644ba7"
    assert digest_of_keys(random_files()) == "3912b043dfa18935355ca4d7381ebb6b83b6b35c7ba07723d2b236e66ebe670e"


@pytest.mark.parametrize("encoding", ENCODINGS)
@pytest.mark.parametrize("mark", ["", "\ufeff"])
def test_encoding_of_the_file_does_not_change_the_key(tmp_path: Path, encoding: str, mark: str) -> None:
    (path := tmp_path / "secret").write_bytes(f"{mark}{TEXTS[0]}\r\n".encode(encoding))
    assert normalize_secret(secret(str(path))) == TEXTS[0].encode()
