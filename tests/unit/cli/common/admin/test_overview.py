"""Tests of parsing the response of `/v1/cluster`."""

from kvstore.cli.common.admin.overview import ClusterOverview
from tests.unit.cli.overviews import overview_json


def test_overview_keeps_fields_of_newer_releases() -> None:
    assert ClusterOverview.from_json(overview_json("n1", added_later=7)).raw == overview_json("n1", added_later=7)
