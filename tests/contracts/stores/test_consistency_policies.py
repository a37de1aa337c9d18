"""Every store accepts the consistency settings of a policy. The specification checks what they do."""

import pytest

import kvstore
from kvstore import Policy


def test_settings_are_set_updated_and_removed(db, key):
    expected = Policy(key, consistency="weak", r=2, w="quorum", writes_need="quorum")
    assert db.set_policy(key, consistency="weak", r=2, w="quorum", writes_need="quorum") == expected
    assert db.policies() == [expected]
    assert db.update_policy(key, r=None, w="all") == Policy(key, consistency="weak", w="all", writes_need="quorum")
    with pytest.raises(kvstore.ConditionFailed, match="ends the settings consistency=weak, w=all") as refusal:
        db.namespace(key).set_policy("", writes_need="strong")
    assert (refusal.value.code, db.policies()[0].w) == ("history-loss", "all")
    assert db.set_policy(key, writes_need="strong", accept_loss=True) == Policy(key, writes_need="strong")
    assert db.namespace(key).policies() == [Policy("", writes_need="strong")]
    assert (db.remove_policy(key), db.remove_policy(key), db.policies()) == (True, False, [])


@pytest.mark.parametrize(
    "setting", [{"consistency": "fast"}, {"r": 0}, {"w": "most"}, {"w": 256}, {"writes_need": "one"}], ids=str
)
def test_invalid_setting_is_rejected(db, key, setting):
    with pytest.raises(kvstore.BadRequest, match="Invalid"):
        db.set_policy(key, **setting)
    assert db.policies() == []
