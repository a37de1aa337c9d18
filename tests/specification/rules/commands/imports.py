"""The rules for importing files and directories that `kvstore export` did not write."""

import gzip
import re

from tests.specification.machine import step
from tests.specification.model.imports import KEY_BYTES_MAX, Record, is_excluded, read_records
from tests.specification.model.keys import Operation
from tests.specification.model.state import BYTES, Refused
from tests.specification.rules.commands.base import CommandClient, flags
from tests.specification.rules.commands.formats import FORMATS, JSON, JSON_VALUES, Format
from tests.specification.rules.transfers import COMMAND_S
from tests.specification.world import KEYS

AWKWARD_TEXT = 'é, "b";\tc # d\n=e '.encode()
"""Every text format must quote or escape some of these characters."""
SPECIAL_CHARACTERS = '##== ,;:!%&|é\t\n"\\$'
LAST_CHARACTERS = 'yy \\\\\\"#'
IMAGE = "a/b/logo.png"
FILES = ("a/1", "a/2", "a/b/2", "a/b/3", "a0", KEYS[-1], IMAGE)
PATTERNS = ("2", "2/", "b", "b/", "a/b", "a/b/", "b/2", "a/*3", "*.png", "a?")


class ImportRules(CommandClient):
    def _draw_record(self, form: Format, prefix: str, key: str, *, is_plain: bool) -> Record:
        mixture = f"x{self.dice.choice(SPECIAL_CHARACTERS)}y{self.dice.choice(LAST_CHARACTERS)}".encode()
        value, features = self.dice.one_of(self.dice.value(), mixture, mixture, AWKWARD_TEXT), form.features
        content_type = self.dice.content_type() if "content_type" in features and not is_plain else None
        ttl = self.dice.ttl() if "ttl" in features and not is_plain else None
        if "binary" not in features and not value.isascii():
            value = AWKWARD_TEXT
        if form is FORMATS["env"] and value == mixture:
            value = value.replace(b"x", b"x#").rstrip(b' \\"')  # Such a value often needs no quotes.
        if "json" in features and self.dice.chance(0.25):
            value, content_type = self.dice.choice(JSON_VALUES), JSON
        if len(value) > self.model.state.size_limit(key):
            value, content_type = b"1", None
        if "expires_at" in features and not is_plain and self.dice.chance(0.15):
            ttl = -1.0
        return Record(key.removeprefix(prefix), value, content_type, ttl)

    def _draw_records(self, form: Format, prefix: str, keys: list[str]) -> list[Record]:
        """Only a key without history is repeated, because the manual does not say if its first record is written."""
        keys, is_plain = self.dice.some(keys, 1, 5), self.dice.chance(0.3)
        if not self.model.state.history_policy(keys[0]) and self.dice.chance(0.5):
            keys.append(keys[0])
        records = [self._draw_record(form, prefix, key, is_plain=is_plain) for key in keys]
        if form is FORMATS["list"]:  # A listing always names the content type.
            records = [each._replace(content_type=each.content_type or BYTES) for each in records]
        if self.dice.chance(0.3):
            too_long = "k" * (KEY_BYTES_MAX + 1 - len(prefix))
            records.insert(self.dice.randint(0, len(records)), Record(too_long, b"1"))
        return records

    @step(weight=9)
    def import_file(self) -> None:
        self.settle(quiet_s=COMMAND_S)
        name = self.dice.choice([*FORMATS, "jsonl", "csv", "csv", "env", "properties"])
        form, prefix = FORMATS[name], "" if name == "env" else self.dice.one_of("", "a", "a/")
        keys = [key for key in KEYS if re.fullmatch(prefix + form.key_pattern, key)]
        writable = [key for key in keys if self.model.may("write", key)]
        records = self._draw_records(form, prefix, writable or keys)
        is_dry, skips_invalid = self.dice.chance(0.15), self.dice.chance(0.5)
        allows_repeated = self.dice.chance(0.3)
        may_repeat = allows_repeated or name in ("env", "properties")
        stored, expired, skipped, code = read_records(
            records, prefix, skips_invalid=skips_invalid, may_repeat=may_repeat
        )

        source = form.write(self.dice, records, self.model.now)
        encoding = self.dice.one_of("utf-8", "utf-8", "utf-8-sig", "utf-16", "windows-1252")
        contents, is_compressed = source.text.encode(encoding), self.dice.chance(0.15)
        path = self.file_with(
            *((gzip.compress(contents), f"{form.suffix}.gz") if is_compressed else (contents, form.suffix))
        )
        options = flags(
            prefix=prefix or None, dry_run=is_dry, skip_invalid=skips_invalid, allow_repeated=allows_repeated
        )
        options += flags(format=self.dice.chance(0.3) and name, encoding=encoding == "windows-1252" and encoding)
        if stored and not (writable or is_dry):
            self.command("import", path, *source.options, *options, code=Refused("NotAllowed"))
            return
        if not is_dry:
            self.model.batch([Operation("put", prefix + key, *fields) for key, *fields in stored])
        result = self.command("import", path, *source.options, *options, code=code)
        if code != 2:
            counts = {"valid" if is_dry else "stored": len(stored), "expired": expired, "skipped": skipped}
            self.compare("the report of an import", {"format": name} | counts, result.json)
        self.seen[f"import of {name}"] += 1

    @step(weight=2, has_caller=False)
    def import_directory(self) -> None:
        self.settle(quiet_s=COMMAND_S)
        directory, prefix = self.environment.new_path(), self.dice.one_of("", "", "a/")
        patterns, is_dry, has_link = self.dice.some(PATTERNS, 0, 2), self.dice.chance(0.15), self.dice.chance(0.2)
        for key in self.dice.some([key for key in FILES if key.startswith(prefix)], 3, len(FILES)):
            current, name = self.model.current(key), key.removeprefix(prefix)
            value = current.value if current and self.dice.chance(0.5) else self.dice.value()
            value = value if len(value) <= self.model.state.size_limit(key) else b"1"
            (directory / name).parent.mkdir(parents=True, exist_ok=True)
            (directory / name).write_bytes(value)
            wanted = (value, {IMAGE: "image/png", KEYS[-1]: JSON}.get(key, BYTES), None)
            is_stored = current and (current.value, current.content_type, current.expires_at) == wanted
            if not (is_dry or is_stored or any(is_excluded(name, pattern) for pattern in patterns)):
                self.model.transact([Operation("put", key, *wanted)])
        if has_link:
            (directory / "link").symlink_to(self.file_with(b"1"))
        options = [*flags(prefix=prefix or None, dry_run=is_dry), *(f"--exclude={each}" for each in patterns)]
        self.command("import", directory, *options, code=int(has_link))
        self.check(lambda: self.model.listing(prefix), self.client.list, prefix, values=True)
        if self.model.current(IMAGE):  # The audit knows only the usual keys.
            self.settle()
            self.run_alone(Operation("delete", IMAGE))
