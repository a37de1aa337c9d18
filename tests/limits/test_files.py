"""The rows for the files and the standard input that commands read."""

import gzip
import json
import os
import zlib
from functools import partial
from hashlib import sha256

import kvstore
from kvstore.api.limits import BATCH_BODY_BYTES_MAX, VALUE_BYTES_CEILING
from kvstore.api.parsers.text_files import NESTING_MAX, TEXT_BYTES_MAX, read_token, read_toml
from kvstore.api.parsers.text_values import SECRET_BYTES_MAX, secret
from kvstore.client.mirrors.contents import MirroredValue
from kvstore.client.mirrors.saved.state_log import DamagedLog, StateLog
from kvstore.cluster.model.snapshot_entries import SnapshotEntry
from kvstore.tls import pem
from kvstore.tls.authority import Authority
from kvstore.tools.backup.encryption import KEY_FILE_BYTES_MAX, read_key_file
from kvstore.tools.backup.file import MAGIC, Backup, BackupHeader, BackupWriter, CorruptBackup
from kvstore.tools.copy.checkpoint import HASH_BYTES, CopyCheckpoint
from kvstore.tools.copy.pairs import KeyState
from kvstore.tools.errors import ToolFailed
from kvstore.tools.transfer.export_format import MANIFEST_PATH, read_manifest
from kvstore.tools.transfer.formats.text_source import RECORD_LINES_MAX
from kvstore.tools.verify.formats import EVENT_CHARACTERS_MAX, guess_format, read_history
from kvstore.tools.verify.history import HistoryError
from tests.limits.meter import MIB
from tests.limits.table import Row, cases

GIB = 1 << 30
KEY = "5a" * 32
PUT = '{"process": 1, "type": "invoke", "op": "put", "key": "k", "value": %s}'


def write(path, start, filler, size, end="", *, is_compressed=False):
    """Write `start`, as many fillers as fit into `size` bytes, and `end`."""
    start, filler, end = start.encode(), filler.encode(), end.encode()
    per_block = MIB // len(filler)
    blocks, rest = divmod((size - len(start) - len(end)) // len(filler), per_block)
    pack = gzip.compress if is_compressed else bytes
    path.write_bytes(b"".join([pack(start), *[pack(filler * per_block)] * blocks, pack(filler * rest + end)]))
    return path


def write_zeros(path, size):
    with path.open("wb") as file:
        file.truncate(size)
    return path


def read_under(meter, read, expected):
    """Return the error of a reader, or check its result."""
    with meter.processes():
        try:
            found = read()
        except (ValueError, HistoryError, CorruptBackup, ToolFailed, DamagedLog) as error:
            return str(error)
    assert found == expected
    return None


def padded(path, text, size):
    """Write text and spaces. Far beyond every limit, the rest of the file is a hole, which takes no disk space."""
    os.truncate(write(path, text, " ", min(size, 8 * MIB)), size)
    return path


def padded_file(read, text, expected, folder, meter, size):
    path = padded(folder / "file", text, size)
    return read_under(meter, lambda: read(path), expected)


def certificates(folder, meter, size):
    cert = Authority(folder).cert
    expected = pem.read_certificates(cert)
    return padded_file(pem.read_certificates, cert.read_text(), expected, folder, meter, size)


def unfinished_certificates(folder, meter, size):
    path = write(folder / "ca.pem", "", "-----BEGIN CERTIFICATE-----\n", size)
    assert "is truncated" in read_under(meter, lambda: pem.read_certificates(path), None)


def cluster_secret(folder, meter, size):
    return read_under(meter, partial(secret, str(write_zeros(folder / "secret", size))), bytes(min(size, MIB)))


def nested_arrays_in_toml(folder, meter, size):
    (path := folder / "node.toml").write_text("a = " + "[" * (size - 1) + "]" * (size - 1))
    return read_under(meter, lambda: [*read_toml(path)], ["a"])


def dotted_key_in_toml(folder, meter, size):
    (path := folder / "node.toml").write_text(".".join("a" * size) + " = 1")
    return read_under(meter, lambda: [*read_toml(path)], ["a"])


def history_of(path, meter, operations):
    return read_under(meter, lambda: len(read_history(path, guess_format(path)).operations), operations)


def history_event(folder, meter, size):
    start, end = (PUT % '"|"').split("|")
    return history_of(write(folder / "history.gz", start, "x", size, end, is_compressed=True), meter, 1)


def jepsen_line(folder, meter, size):
    start = "INFO  jepsen.util - 1 :invoke :write "
    return history_of(write(folder / "history.gz", start, "x", size, is_compressed=True), meter, 1)


def nested_history(folder, meter, size):
    (path := folder / "history").write_text(PUT % ("[" * (size - 1) + "]" * (size - 1)))
    return history_of(path, meter, 1)


def long_history(folder, meter, size):
    (path := folder / "history").write_text((PUT % 1 + '\n{"process": 1, "type": "ok"}\n') * size)
    return history_of(path, meter, size)


def manifest_line(folder, meter, size):
    (folder / MANIFEST_PATH).parent.mkdir(exist_ok=True)
    padded(folder / MANIFEST_PATH, '{"file": "a"}', size)
    return read_under(meter, lambda: [*read_manifest(folder)], ["a"])


def backup(folder, meter, size):
    with BackupWriter(folder / "a.kvbackup", BackupHeader("a", 1)) as writer:
        writer.add_block([SnapshotEntry(b"k%09d" % number, 1, b"x" * 100) for number in range(size)])
        path = writer.finish().path
    return read_under(meter, lambda: sum(1 for _ in Backup(path).entries()), size)


def nested_backup_header(folder, meter, size):
    header = b"\x84\xa4type\xa4head\xa4name\xa1a\xa9moment_ms\x01\xa5other" + b"\x91" * size + b"\x01"
    content = zlib.compress(header)
    frame = len(content).to_bytes(4) + content
    (path := folder / "a.kvbackup").write_bytes(MAGIC + frame + sha256(frame).digest())
    return read_under(meter, lambda: Backup(path).header, BackupHeader("a", 1))


def checkpoint(folder, meter, size):
    items = [KeyState(f"k{number}", b"v", "text/plain") for number in range(size // HASH_BYTES)]
    file = CopyCheckpoint()
    try:
        file.record(items)
        return read_under(meter, lambda: file.recorded_keys(items[-1:]), {items[-1].key})
    finally:
        file.close()


def cache_file(folder, meter, size):
    values = {f"k{number}": MirroredValue(f"k{number}", b"v", "01") for number in range(size)}
    with (folder / "cache").open("w+b") as file:
        StateLog(bytes(32), values).rewrite(file.fileno())
        return read_under(meter, lambda: StateLog(bytes(32), {}).read(file.fileno()), set(values))


def wrong_file(read, refusal, folder, meter, size):
    path = write_zeros(folder / "dump.sql", size)
    assert refusal in read_under(meter, lambda: read(path), None)


def read_cache(path):
    with path.open("rb") as file:
        StateLog(bytes(32), {}).read(file.fileno())


def run(folder, meter, *arguments, stdin):
    result = meter.command(f"--file={folder}/store.db", *arguments, stdin=stdin)
    assert result.code in (0, 2), result.err[-1000:]
    return result.err if result.code else None


def stored(folder):
    with kvstore.open(folder / "store.db") as db:
        return db.get("a").value


def value(folder, meter, size):
    error = run(folder, meter, "put", "a", "-", stdin=write_zeros(folder / "value", size))
    assert error or stored(folder) == bytes(size)
    return error


def transaction(folder, meter, size):
    path = write(folder / "txn.json", '[{"op": "put", "key": "a", "value": "1"}', " ", size, "]")
    error = run(folder, meter, "txn", stdin=path)
    assert error or stored(folder) == b"1"
    return error


def transaction_fields(folder, meter, size):
    (path := folder / "txn.json").write_text(f"[{','.join([json.dumps({'op': 'get', 'key': 'a'})] * size)}]")
    return run(folder, meter, "txn", stdin=path)


def lock_token(folder, meter, size):
    assert "Invalid lock token" in run(
        folder, meter, "lock", "release", "a", "-", stdin=write_zeros(folder / "t", size)
    )


def imported(file_format, start, filler, end, folder, meter, size):
    path = write(folder / "input.gz", start, filler, size, end, is_compressed=True)
    error = run(folder, meter, "import", "-", f"--format={file_format}", stdin=path)
    assert error or stored(folder)
    return error


def imported_nesting(folder, meter, size):
    (path := folder / "input").write_text('{"key": "a", "value": %s}' % ("[" * size + "]" * size))
    return run(folder, meter, "import", "-", stdin=path)


def imported_keys(folder, meter, size):
    (path := folder / "input").write_text("".join(f"k{number}=1\n" for number in range(size)))
    return run(folder, meter, "import", "-", "--dry-run", stdin=path)


def text_row(name, limit, job, refusal="larger than the limit"):
    return Row(name, limit, job, refusal, beyond=(limit + 1, GIB))


def import_row(name, *parts, refusal="too large", limit=MIB):
    """The store accepts values of 1 MiB. 30 MB is beyond what any store accepts."""
    costs = {"refusal_bytes_max": 192 * MIB, "refusal_s_max": 3.0, "extended": True}
    constant = "RECORD_LINES_MAX" if limit == RECORD_LINES_MAX else "RECORD_CHARACTERS_MAX"
    name = f"kvstore/tools/transfer/formats/text_source.py:{constant} import of {name}"
    return Row(name, limit, partial(imported, *parts), refusal, beyond=(30_000_000, GIB), **costs)


ROWS = [
    text_row(
        "kvstore/api/parsers/text_files.py:TEXT_BYTES_MAX token",
        TEXT_BYTES_MAX,
        partial(padded_file, read_token, KEY, KEY),
    ),
    text_row("settings", TEXT_BYTES_MAX, partial(padded_file, read_toml, "a = 1", {"a": 1})),
    text_row("kvstore/tls/pem.py:FILE_BYTES_MAX certificates", pem.FILE_BYTES_MAX, certificates),
    text_row(
        "kvstore/tools/backup/encryption.py:KEY_FILE_BYTES_MAX",
        KEY_FILE_BYTES_MAX,
        partial(padded_file, lambda path: read_key_file(path).secret.hex(), KEY, KEY),
        "key",
    ),
    Row("unfinished certificates", pem.FILE_BYTES_MAX, unfinished_certificates, None),
    Row("secret", SECRET_BYTES_MAX, cluster_secret, "4096 bytes", beyond=(SECRET_BYTES_MAX + 1, GIB)),
    Row(
        "kvstore/api/parsers/text_files.py:NESTING_MAX arrays in TOML",
        NESTING_MAX,
        nested_arrays_in_toml,
        "nested",
        beyond=(NESTING_MAX + 1, 100_000),
    ),
    Row("dotted key in TOML", NESTING_MAX, dotted_key_in_toml, "nested", beyond=(NESTING_MAX + 1, 100_000)),
    Row("nesting in a history", NESTING_MAX, nested_history, "nested", beyond=(NESTING_MAX + 1, 100_000)),
    Row(
        "kvstore/tools/verify/formats.py:EVENT_CHARACTERS_MAX",
        EVENT_CHARACTERS_MAX,
        history_event,
        "longer",
        beyond=(EVENT_CHARACTERS_MAX + 1, GIB),
    ),
    Row("Jepsen line", EVENT_CHARACTERS_MAX, jepsen_line, "longer", beyond=(EVENT_CHARACTERS_MAX + 1, GIB)),
    Row("history", 100_000, long_history, None, extended=True),
    Row("manifest line", TEXT_BYTES_MAX, manifest_line, "longer", beyond=(TEXT_BYTES_MAX + 1, GIB)),
    Row("backup", 200_000, backup, None, extended=True),
    Row("nesting in a backup", NESTING_MAX, nested_backup_header, "nested too deeply", beyond=(1_000_000,)),
    Row("wrong backup", GIB, partial(wrong_file, Backup, "not a kvstore backup"), None, memory_bytes_max=16 * MIB),
    Row("checkpoint", 2 * MIB, checkpoint, None, extended=True),
    Row("cache file", 100_000, cache_file, None, extended=True),
    Row("wrong cache file", GIB, partial(wrong_file, read_cache, "unknown format"), None, memory_bytes_max=16 * MIB),
    Row("value", MIB, value, "larger than", beyond=(VALUE_BYTES_CEILING + 1, GIB), extended=True),
    Row(
        "transaction",
        VALUE_BYTES_CEILING,
        transaction,
        "large",
        beyond=(2 * VALUE_BYTES_CEILING, BATCH_BODY_BYTES_MAX + 1),
        extended=True,
    ),
    Row("transaction fields", 1_000, transaction_fields, "more fields", beyond=(1_000_000,), extended=True),
    Row("lock token", GIB, lock_token, None, memory_bytes_max=64 * MIB, extended=True),
    import_row("a JSON string", "jsonl", '{"key": "a", "value": "', "x", '"}'),
    import_row("a JSON array", "jsonl", '{"key": "a", "value": [', "[],", "[]]}"),
    import_row("a JSON object", "json-object", '{"a": [', "{},", "{}]}"),
    import_row("an etcd value", "etcd", '{"kvs": [{"key": "YQ==", "value": "', "eHh4", '"}]}'),
    import_row("a CSV cell", "csv", "key,value\na,", "x", "\n"),
    import_row("CSV lines", "csv", 'key,value\na,"', "\n", '"', refusal="does not end", limit=RECORD_LINES_MAX),
    import_row("a .env line", "env", "a=", "x", "\n"),
    import_row("a .env quote", "env", "a='", "\n", "'", refusal="no closing", limit=RECORD_LINES_MAX),
    import_row("a continued property", "properties", "a=1", "\\\n", "\n", limit=RECORD_LINES_MAX),
    Row("nesting in an import", NESTING_MAX, imported_nesting, "nested", beyond=(100_000, MIB), extended=True),
    Row("keys of an import", 200_000, imported_keys, None, memory_bytes_max=64 * MIB, extended=True),
]


@cases(ROWS)
def test_limit(row, check, tmp_path):
    check(row, tmp_path)
