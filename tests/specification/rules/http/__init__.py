"""The rules that send plain HTTP requests to nodes, for what docs/reference/http.md promises."""

from tests.specification.rules.http.access import AccessRules
from tests.specification.rules.http.keys import KeyRequestRules
from tests.specification.rules.http.locks import LockRequestRules
from tests.specification.rules.http.pages import PageRules


class HttpRules(KeyRequestRules, PageRules, LockRequestRules, AccessRules):
    pass
