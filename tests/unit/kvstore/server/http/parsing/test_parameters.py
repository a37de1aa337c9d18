"""Tests of the strict parsing of query strings."""

from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.cluster.model.consistency import Level, Site
from kvstore.errors import KvstoreError
from kvstore.server.http.parsing import parameters
from kvstore.server.http.parsing.parameters import QueryParams, query_parsers

SITE = Site("", 3, 3)
PARSERS = query_parsers(Level.STRONG)


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        ("", (Level.STRONG, 2, 5.0)),
        ("consistency=strong", (Level.STRONG, 2, 5.0)),
        ("consistency=weak", (Level.WEAK, 1, 5.0)),
        ("consistency=eventual&r=all", (Level.EVENTUAL, 3, 5.0)),
        ("r=all", (Level.STRONG, 3, 5.0)),
        ("r=quorum&consistency=weak", (Level.WEAK, 2, 5.0)),
        ("r=3&timeout=1ms", (Level.STRONG, 3, 0.001)),
        ("consistency=we%61k&r=%6fne", (Level.WEAK, 1, 5.0)),
        ("timeout=6%30s", (Level.STRONG, 2, 60.0)),
        ("timeout=60s", (Level.STRONG, 2, 60.0)),
        ("timeout=60000ms", (Level.STRONG, 2, 60.0)),
        ("timeout=1m", (Level.STRONG, 2, 60.0)),
    ],
)
def test_read_query_sets_level_quorum_and_timeout(query: str, expected: tuple[Level, int, float]) -> None:
    params = PARSERS["read"].parse(query, SITE)
    assert (params.level, params.reads_needed, params.timeout_s) == expected


@pytest.mark.parametrize(
    ("query", "parameter"),
    [
        ("consistency=", "consistency"),
        ("consistency=STRONG", "consistency"),
        ("consistency=str%5fng", "consistency"),
        ("consistency=strong%", "consistency"),
        ("consistency=%ff", "consistency"),
        ("consistency=strong+", "consistency"),
        ("r=02", "r"),
        ("r=%302", "r"),
        ("timeout=02s", "timeout"),
        ("consistency=weak&consistency=weak", "consistency"),
        ("r=", "r"),
        ("r=-1", "r"),
        ("r=+2", "r"),
        ("r=1_0", "r"),
        ("r=\u0662", "r"),
        ("r=2.0", "r"),
        ("r=Quorum", "r"),
        ("r=99999999999999999999", "r"),
        ("w=2", "w"),
        ("ttl=30s", "ttl"),
        ("timeout=0s", "timeout"),
        ("timeout=0ms", "timeout"),
        ("timeout=61s", "timeout"),
        ("timeout=2m", "timeout"),
        ("timeout=5", "timeout"),
        ("timeout=1.5s", "timeout"),
        ("timeout=-1s", "timeout"),
        ("timeout=s", "timeout"),
        ("timeout=1ss", "timeout"),
        ("timeout=1sm", "timeout"),
        ("timeout=1h", "timeout"),
        ("timeout=nans", "timeout"),
        ("timeout=9999999999s", "timeout"),
        ("x=1", "x"),
        ("r", "r"),
        ("=1", "?"),
        ("r%3d2", "r%3d2"),
        ("\u00e9=1", "?"),
    ],
)
def test_invalid_read_query_is_rejected_and_names_the_parameter(query: str, parameter: str) -> None:
    with pytest.raises(KvstoreError) as caught:
        PARSERS["read"].parse(query, SITE)
    assert (caught.value.code, caught.value.fields["parameter"]) == ("bad-parameter", parameter)


def test_unknown_parameter_error_lists_the_accepted_parameters() -> None:
    with pytest.raises(KvstoreError, match="consistency, w, timeout"):
        PARSERS["put"].parse("r=2", SITE)
    with pytest.raises(
        KvstoreError, match="a delete does not accept this parameter; it accepts: consistency, w, timeout"
    ):
        PARSERS["delete"].parse("ttl=2s", SITE)


@pytest.mark.parametrize(
    ("text", "ttl_ms"),
    [
        ("100ms", 100),
        ("30s", 30_000),
        ("3%30s", 30_000),
        ("5m", 300_000),
        ("1h", 3_600_000),
        ("1d", 86_400_000),
        ("3650d", 315_360_000_000),
        ("315360000s", 315_360_000_000),
    ],
)
def test_ttl_is_converted_to_milliseconds(text: str, ttl_ms: int) -> None:
    assert PARSERS["put"].parse(f"w=3&ttl={text}&timeout=1s", SITE) == QueryParams(Level.STRONG, 2, 3, 1.0, ttl_ms)


@pytest.mark.parametrize(
    "text",
    ["", "30", "s", "0s", "1.5s", "-1s", "+30s", "030s", "30S", "30 s", "1w", "1ss", "99ms", "3651d", "315360001s",
     "9999999999s", "\u0663s", "nans", "never"],
)  # fmt: skip
def test_invalid_ttl_is_rejected(text: str) -> None:
    with pytest.raises(KvstoreError) as caught:
        PARSERS["put"].parse(f"ttl={text}", SITE)
    assert (caught.value.code, caught.value.fields["parameter"]) == ("bad-parameter", "ttl")


def test_invalid_ttl_error_states_the_limits() -> None:
    with pytest.raises(KvstoreError, match="100ms to 3650d"):
        PARSERS["put"].parse("ttl=1ms", SITE)


def test_default_ttl_is_no_expiry() -> None:
    assert PARSERS["put"].parse("", SITE).ttl_ms == 0


@pytest.mark.parametrize("n", range(1, 6))
@pytest.mark.parametrize("count", range(8))
def test_strong_write_quorum_must_be_between_a_majority_and_n(n: int, count: int) -> None:
    query = f"w={count}"
    if n // 2 + 1 <= count <= n:
        assert PARSERS["put"].parse(query, Site("", n, n)).writes_needed == count
        return
    with pytest.raises(KvstoreError) as caught:
        PARSERS["put"].parse(query, Site("", n, n))
    assert caught.value.code == ("quorum-too-large" if count > n else "quorum-too-small")
    assert caught.value.fields["needed"] == n // 2 + 1


@pytest.mark.parametrize("query", ["r=0", "r=4"])
def test_quorum_error_reports_the_minimum_of_the_consistency_level(query: str) -> None:
    needed = {}
    for level in Level:
        with pytest.raises(KvstoreError) as caught:
            PARSERS["read"].parse(f"consistency={level}&{query}", SITE)
        needed[level] = caught.value.fields["needed"]
    assert needed == {Level.STRONG: 2, Level.WEAK: 1, Level.EVENTUAL: 1}


def test_cached_query_is_parsed_again_when_the_replication_factor_changes() -> None:
    assert [PARSERS["read"].parse("r=all", Site("", n, n)).reads_needed for n in (3, 5, 3)] == [3, 5, 3]


def test_query_cache_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(parameters, "CACHED_QUERIES_MAX", 10)
    reads = query_parsers(Level.WEAK)["read"]
    for ms in range(1, 100):
        assert reads.parse(f"timeout={ms}ms", SITE).timeout_s == ms / 1000
        assert len(reads._cache) <= 10


@given(st.text(st.characters(exclude_characters="#"), max_size=30))
def test_arbitrary_query_raises_only_kvstore_errors(query: str) -> None:
    for parser in (
        PARSERS["read"],
        PARSERS["put"],
        PARSERS["delete"],
        PARSERS["batch"],
        PARSERS["listing"],
        PARSERS["placement"],
        PARSERS["none"],
    ):
        with suppress(KvstoreError):
            parser.parse(query, SITE)
        parser.requested_level(query)


def test_listing_parameters_are_form_decoded() -> None:
    params = PARSERS["listing"].parse("prefix=a+b%2Bc&after=%F0%9F%98%80&limit=1000&values=false", SITE)
    assert (params.prefix, params.after, params.limit, params.values) == ("a b+c", "\U0001f600", 1000, False)
