"""Tests that different stored data has different checksums."""

from dataclasses import dataclass

import pytest

from kvstore.storage.sqlite.integrity import directory_checksum, header_checksum, metadata_checksum


@dataclass
class HeaderFields:
    key: bytes = b"key"
    content_type: bytes = b"text"
    fences: bytes | None = b"fences"
    value_size: int | None = 7


def checksum(fields: HeaderFields) -> int:
    return header_checksum((fields.key, 9, 5, 4, 0, fields.content_type, 0, fields.fences, 123, fields.value_size))


@pytest.mark.parametrize(
    ("one", "other"),
    [
        (HeaderFields(key=b"keyt", content_type=b"ext"), HeaderFields()),
        (HeaderFields(content_type=b"textf", fences=b"ences"), HeaderFields()),
        (HeaderFields(fences=None), HeaderFields(fences=b"")),
        (HeaderFields(value_size=None), HeaderFields(value_size=0)),
    ],
)
def test_header_checksum_depends_on_field_boundaries_and_distinguishes_null_from_empty(
    one: HeaderFields, other: HeaderFields
) -> None:
    assert checksum(one) != checksum(other)


def test_metadata_and_directory_checksums_cover_all_their_inputs() -> None:
    assert metadata_checksum("ab", b"c") != metadata_checksum("a", b"bc")
    assert directory_checksum("a" * 32, 1) != directory_checksum("a" * 32, 2)
