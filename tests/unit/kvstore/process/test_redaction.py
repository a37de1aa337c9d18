"""Tests how keys and error messages appear in logs."""

import logging
import re
import subprocess
import sys

import pytest

from kvstore.process.redaction import SEGMENTS_MAX, redact_key, redact_message


@pytest.mark.parametrize(
    ("key", "public", "shown"),
    [
        ("secret", [], "#"),
        ("secret/cart", [], "#/#"),
        ("users/secret/cart", [b"users/"], "users/#/#"),
        ("users/secret", [b"", b"users", b"other/prefix/"], "users/#"),
        ("users-secret/cart", [b"users"], "#/#"),
        ("users/secret", [b"users/secret"], "users/#"),
        ("site/:1:secret", [b"site/"], "site/:#:#"),
        ("a\n\x1b/\ud800", [b"a\n\x1b/"], "a\\n\\x1b/#"),
        ("a/" * 500, [], "/".join("#" * SEGMENTS_MAX)),
    ],
    ids=range(9),
)
def test_only_the_segments_of_a_public_prefix_are_readable(key, public, shown):
    assert re.sub("#[0-9a-f]{8}", "#", redact_key(key, public)) == shown


def test_keys_begin_alike_exactly_if_they_share_a_prefix():
    one, two, other = (redact_key(key).split("/") for key in ("a/1", "a/2", "b/1"))
    assert one[0] == two[0] != other[0]
    assert len({one[1], two[1], other[1]}) == 3


def test_hash_can_be_computed_only_with_the_cluster_secret():
    script = "from kvstore.process.redaction import *; configure_node({!r}); print(redact_key('guess'))"
    secrets = (b"one", b"one", b"two", b"", b"")
    first, same, *others = (subprocess.check_output([sys.executable, "-c", script.format(each)]) for each in secrets)
    assert first == same
    assert len({first, *others}) == 4


@pytest.mark.parametrize("key", ["secret", b"secret", "it's secret", "'\" secret", "secret" * 50])
def test_message_ends_before_a_quoted_key(key):
    assert redact_message(f"The node's policy limits {key!r:.80} to 5.") == "The node's policy limits [redacted]"


def test_application_sees_its_keys_only_if_it_asks_for_them(caplog):
    caplog.set_level(logging.DEBUG)
    assert "secret" not in redact_key("secret")
    caplog.set_level(logging.DEBUG, "kvstore.keys")
    assert (redact_key("secret"), redact_message("of 'secret'")) == ("secret", "of 'secret'")
