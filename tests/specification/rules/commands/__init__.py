"""The rules that use the `kvstore` command as a client, as docs/reference/cli.md describes it."""

from tests.specification.rules.commands.history import HistoryCommandRules
from tests.specification.rules.commands.imports import ImportRules
from tests.specification.rules.commands.keys import KeyCommandRules
from tests.specification.rules.commands.locks import LockCommandRules
from tests.specification.rules.commands.misuse import MisuseRules
from tests.specification.rules.commands.prefixes import PrefixCommandRules


class CommandRules(
    MisuseRules, KeyCommandRules, PrefixCommandRules, HistoryCommandRules, LockCommandRules, ImportRules
):
    pass
