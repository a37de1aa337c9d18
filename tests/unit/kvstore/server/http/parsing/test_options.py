"""Tests that the table of query parameters is consistent. test_openapi.py compares the document with the parsers."""

import json

import pytest

from kvstore.server.http.parsing import parameters
from kvstore.server.http.parsing.options import GROUPS, OPTIONS, ROUTE_NOUNS
from kvstore.server.http.responses.problems import OPENAPI_JSON


@pytest.mark.parametrize("name", OPTIONS)
def test_row_has_a_field_a_parser_a_schema_and_a_text(name):
    option = OPTIONS[name]
    assert (option.field or name.replace("-", "_")) in parameters.QueryParams.__struct_fields__
    assert option.parser in parameters._PARSERS
    assert option.schema
    assert option.text


@pytest.mark.parametrize("name", OPTIONS)
def test_row_lists_only_existing_routes_and_each_only_once(name):
    listed = [route for usage in (OPTIONS[name], *OPTIONS[name].overrides) for route in usage.routes]
    assert set(listed) <= set(ROUTE_NOUNS).union(*GROUPS.values())
    for route in ROUTE_NOUNS:
        assert sum(map(listed.count, (route, *GROUPS.get(route, ())))) <= 1, route


def test_route_defaults_belong_to_existing_routes():
    assert parameters._ROUTE_DEFAULTS.keys() <= ROUTE_NOUNS.keys()


def test_openapi_template_names_exactly_the_routes_of_the_table():
    items = json.loads(OPENAPI_JSON)["paths"].values()
    named = {item[method].get("query", "none") for item in items for method in item.keys() - {"parameters"}}
    assert named | GROUPS.keys() == ROUTE_NOUNS.keys()
