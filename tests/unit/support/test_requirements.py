import pytest

from tests.support.requirements import require_program


@pytest.mark.parametrize(("ci", "outcome"), [("true", pytest.fail.Exception), ("", pytest.skip.Exception)])
def test_missing_program_fails_a_test_only_in_ci(monkeypatch, ci, outcome):
    monkeypatch.setenv("CI", ci)
    with pytest.raises((pytest.fail.Exception, pytest.skip.Exception), match="no-such-program is not") as raised:
        require_program("no-such-program")
    assert raised.type is outcome
    assert require_program("no-such-program", "sh").endswith("/sh")
