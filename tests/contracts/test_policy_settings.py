"""The structs, signatures and schemas that are written out agree with the table of policy settings."""

import inspect
import json
from importlib.resources import files

import pytest

import kvstore
from kvstore.api.limits import VALUE_BYTES_CEILING
from kvstore.cluster.model.policies import Policy, PolicyTable, PolicyUpdate
from kvstore.cluster.model.policy_settings import SETTINGS

NAMES = [setting.name for setting in SETTINGS]


@pytest.mark.parametrize("struct", [Policy, PolicyUpdate])
def test_internal_struct_has_exactly_the_settings(struct) -> None:
    assert [*struct.__struct_fields__] == [setting.field for setting in SETTINGS]


def test_public_result_has_exactly_the_settings() -> None:
    expected = {"prefix", *NAMES, "keys_used", "bytes_used"}
    assert {*kvstore.Policy.__struct_fields__} == expected
    document = json.loads((files("kvstore.server.http") / "openapi.json").read_bytes())
    assert document["components"]["schemas"]["Policy"]["properties"].keys() - {"warnings"} == expected


@pytest.mark.parametrize("client", [kvstore.Client, kvstore.AsyncClient])
@pytest.mark.parametrize("method", ["set_policy", "update_policy"])
def test_client_method_takes_exactly_the_settings(client, method) -> None:
    parameters = inspect.signature(getattr(client, method)).parameters
    assert [*parameters] == ["self", "prefix", *NAMES, "literal", "accept_loss", "timeout"]


def test_key_inherits_every_setting() -> None:
    policy = Policy(**{setting.field: setting.maximum for setting in SETTINGS})
    assert PolicyTable({b"a/": policy, b"a/b/": Policy()}).policy_of(b"a/b/c") == policy
    assert policy.value_bytes_max == VALUE_BYTES_CEILING
