"""Pydantic models as JSON types and values."""

import subprocess
import sys
from dataclasses import dataclass
from datetime import date

import pytest
from pydantic import BaseModel, Field, RootModel, SecretStr, computed_field

from kvstore import Client


class Offer(BaseModel, strict=True, extra="forbid"):
    unit_price: float = Field(alias="unitPrice", ge=0)
    until: date = date(2030, 1, 1)

    @computed_field
    def is_free(self) -> bool:
        return not self.unit_price


class OneWayAliases(BaseModel):
    read: int = Field(0, validation_alias="Read")
    written: int = Field(0, serialization_alias="Written")


@dataclass
class Shelf:
    offer: Offer | None


OFFER = Offer(unitPrice=5)


@pytest.mark.quick_on("file")
def test_models_survive_a_round_trip(db: Client, key: str) -> None:
    with db.mirror(key) as mirror:
        for kind, data in (
            (Offer, OFFER),
            (Offer | None, None),
            (dict[str, list[Offer | None]], {"a": [OFFER, None]}),
            (list[Offer | OneWayAliases | int], [OFFER, 1]),
            (Shelf, Shelf(OFFER)),
            (OneWayAliases, OneWayAliases(Read=1, written=2)),
            (RootModel[set[int]], RootModel[set[int]]({1})),
        ):
            mirror.sync(db.put_json(key, data))
            assert db.get_json(key, kind) == mirror.get_json(key, kind) == mirror.setting(key, 0, kind) == data


@pytest.mark.quick_on("file")
def test_updates_and_votes_accept_models(db: Client, key: str) -> None:
    db.update(key, lambda _: OFFER)
    assert db.get(key).content_type == "application/json"
    assert db.get_json(key) == db.vote(key, "a", value=OFFER).value == {"unitPrice": 5, "until": "2030-01-01"}


@pytest.mark.quick_on("file")
def test_constraints_of_a_model_apply(db: Client, key: str) -> None:
    db.put_json(key, OFFER)
    with db.mirror(key) as mirror:
        for text, message in (('{"unitPrice": -1}', "Invalid value"), ("{", "Invalid JSON")):
            mirror.sync(db.put(key, text))
            for kind in (Offer, Offer | None):
                with pytest.raises(ValueError, match=message):
                    db.get_json(key, kind)
            assert mirror.setting(key, Offer(unitPrice=0)) == OFFER


@pytest.mark.quick_on("file")
def test_data_that_pydantic_would_lose_is_rejected(db: Client, key: str) -> None:
    with pytest.raises(ValueError, match="infinity"):
        db.put_json(key, [Offer(unitPrice=float("inf"))])
    with pytest.raises(TypeError, match="secret"):
        db.put_json(key, RootModel[SecretStr]("hunter2"))


def test_pydantic_is_not_imported(tmp_path) -> None:
    program = """
import kvstore, sys
with kvstore.open(sys.argv[1]) as db:
    db.put_json("a", [1])
    assert db.mirror().setting("a", []) == [1] and "pydantic" not in sys.modules
"""
    subprocess.run([sys.executable, "-c", program, tmp_path / "app.db"], check=True)
