"""A scenario's file is checked before a load test starts."""

import os

import pytest

from kvstore.loadtest.scenario import read_scenario


@pytest.mark.parametrize(
    ("content", "words"),
    [
        (b"x = 1\ndef broken(:\n", "line 2"),
        ("x = 1\n".encode("utf-16"), "Save it as UTF-8"),
        (b"x = '\xe9'\n", "line 1"),
        (b"#" * (1 << 20) + b"\n", "larger than the limit"),
    ],
    ids=["syntax", "utf-16", "latin-1", "large"],
)
def test_file_that_python_cannot_run_is_refused(tmp_path, content, words):
    (path := tmp_path / "shop.py").write_bytes(content)
    with pytest.raises(ValueError, match=f"Invalid scenario .*shop.py.*{words}"):
        read_scenario(path)


def test_pipe_is_refused_without_waiting_for_a_writer(tmp_path):
    os.mkfifo(path := tmp_path / "shop.py")
    with pytest.raises(ValueError, match="not a regular file"):
        read_scenario(path)


def test_copies_of_a_scenario_may_differ_only_in_line_endings(tmp_path):
    digests = []
    for content in (b"x = 1\ny = 2\n", b"x = 1\r\ny = 2\r\n", b"x = 1\ny = 3\n"):
        (path := tmp_path / "shop.py").write_bytes(content)
        digests.append(read_scenario(path).digest)
    assert digests[0] == digests[1] != digests[2]
