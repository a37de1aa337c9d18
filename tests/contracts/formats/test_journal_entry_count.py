"""Pins the metadata entry that counts the entries of the state journal."""

from kvstore.storage.sqlite.journals.entry_count import entry_count_statement


def test_entry_count_keeps_its_format():
    _, (name, value, _) = entry_count_statement(150, 3)
    assert (name, value.hex()) == ("journal_entries", "96000000000000000300000000000000")
