"""The benchmark of the embedded file runs and cleans up after itself."""

import json

from click.testing import CliRunner

from loadtests.bench.embedded import main


def test_benchmark_reports_both_rates_for_each_call_and_thread_count(tmp_path):
    result = CliRunner().invoke(main, ["--seconds", "0.01", "--rounds", "1", "--json", "--directory", str(tmp_path)])
    assert result.exit_code == 0, result.exception
    rows = json.loads(result.output)
    assert [(row["call"], row["threads"]) for row in rows] == [("get", 1), ("get", 16), ("put", 1), ("put", 16)]
    assert all(row["ratio"] == row["kvstore_per_s"] / row["diskcache_per_s"] > 0 for row in rows)
    assert not list(tmp_path.iterdir())
