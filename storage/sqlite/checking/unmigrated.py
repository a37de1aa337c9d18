"""Lets a check read a database that migrations.py has not converted yet, because a check never writes."""

import sqlite3
from collections.abc import Callable

from kvstore.storage.sqlite import indexes, schema
from kvstore.storage.sqlite.migrations import has_current_indexes, missing_columns

UNSHARDED_INDEXES = {
    "records_by_place": "CREATE INDEX records_by_place ON records (place)",
    "records_to_purge": f"CREATE INDEX records_to_purge ON records (place) WHERE {indexes.MAY_BE_PURGED}",
}
"""The indexes of a database that 0.1.0 created."""


def query_adapter(connection: sqlite3.Connection) -> Callable[[str], str]:
    """Return a function that rewrites a query of the scrub for the columns and indexes that this database has."""
    replacements = {}
    if schema.EXTRA_FIELDS_COLUMN in missing_columns(connection):
        replacements[schema.VALUE_AND_EXTRA_FIELDS] = "value"
    if not has_current_indexes(connection):
        replacements |= {indexes.HAS_SAME_SHARD: "", indexes.HAS_SAME_PURGE_TIME: ""}

    def adapt(sql: str) -> str:
        for current, stored in replacements.items():
            sql = sql.replace(current, stored)
        return sql

    return adapt
