"""Random nestings of pydantic's types and other types come back as they were written."""

import dataclasses
import random
from datetime import date
from typing import Annotated, Any, NamedTuple, NotRequired, TypedDict

import attrs
import msgspec
import pydantic
import pytest
from pydantic import BaseModel, Field, HttpUrl, PositiveInt, conbytes, conlist, constr, v1

import kvstore


class Plan(BaseModel):
    max_users: int = Field(1, serialization_alias="maxUsers")
    details: dict[str, Any] = {}


class Offer(BaseModel, strict=True):
    unit_price: int = Field(alias="unitPrice", ge=0)
    until: date
    code: bytes


@pydantic.dataclasses.dataclass(frozen=True)
class Pool:
    max_size: int = Field(default=5, alias="maxSize", gt=0)
    replicas: list[str] = Field(default_factory=list)
    salt: bytes = b""


class Point(msgspec.Struct):
    x: int


class OldModel(v1.BaseModel):
    size: int = v1.Field(0, alias="Size", ge=0)


@dataclasses.dataclass
class Box[T]:
    item: T


@dataclasses.dataclass
class Tree:
    size: PositiveInt
    children: list[Tree] = dataclasses.field(default_factory=list)


LEAVES = [  # Each has a type, a function that makes a value of a positive number, and JSON that the type rejects.
    (Plan, lambda n: Plan(max_users=n), {"max_users": "many"}),
    (Offer, lambda n: Offer(unitPrice=n, until=date(2030, 1, 1), code=b"abcd"), {"unitPrice": -1}),
    (Pool, lambda n: Pool(maxSize=n, replicas=["a"], salt=b"\xff%d" % n), {"maxSize": 0}),
    (OldModel, lambda n: OldModel(Size=n), {"Size": -1}),
    (Tree, lambda n: Tree(n, [Tree(1)]), {"size": 1, "children": [{"size": 0}]}),
    (PositiveInt, int, 0),
    (Annotated[float, Field(gt=0)], lambda n: n / 7, -1),
    (constr(pattern="^a"), "a{}".format, "b"),
    (conbytes(min_length=2), lambda n: b"\xfb\xff%d" % n, b"a"),
    (pydantic.Base64Bytes, lambda n: b"\xff%d" % n, 1),
    (pydantic.Base64Str, "ab{:06}".format, 1),
    (pydantic.Json[list[int]], lambda n: [n], ["a"]),
    (conlist(Point, min_length=1), lambda n: [Point(n)], []),
    (HttpUrl, lambda n: HttpUrl(f"https://example.com/{n}"), "nowhere"),
]


def containers(kind):
    """Return types that contain `kind`, each with a function that wraps a value."""
    plain = dataclasses.make_dataclass("Plain", [("item", kind), ("data", bytes)], frozen=True)
    renamed = msgspec.defstruct("Renamed", [("the_item", kind), ("size", int, 3)], rename="camel", tag=True)
    array = msgspec.defstruct("Array", [("item", kind)], array_like=True)
    row = NamedTuple("Row", [("item", kind)])  # noqa: UP014
    return [
        (list[kind], lambda item: [item, item]),
        (tuple[bytes, kind], lambda item: (b"\xff", item)),
        (dict[pydantic.StrictInt, kind], lambda item: {7: item}),
        (Annotated[list[kind], msgspec.Meta(min_length=1)], lambda item: [item]),
        (list[kind | None], lambda item: [None, item]),
        (dict[str, kind | pydantic.StrictBool], lambda item: {"a": item, "b": True}),
        (Box[kind], Box),
        (plain, lambda item: plain(item, b"\xff")),
        (renamed, renamed),
        (array, array),
        (row, row),
        (TypedDict("Typed", {"an-item": kind, "other": NotRequired[int]}), lambda item: {"an-item": item}),
    ]


@pytest.fixture
def db(tmp_path):
    with kvstore.open(tmp_path / "app.db") as db:
        yield db


@pytest.mark.parametrize("seed", range(4))
def test_nested_values_come_back_and_constraints_apply(db, seed):
    rng = random.Random(seed)
    for kind, make, leaf in LEAVES * 2:
        valid, invalid = make(rng.randrange(2, 1000)), leaf
        for _ in range(rng.randrange(4)):
            kind, wrap = rng.choice(containers(kind))  # noqa: PLW2901
            valid, invalid = wrap(valid), wrap(invalid)
        db.put_json("k", valid)
        assert db.get_json("k", kind) == valid, kind
        db.put_json("k", invalid)
        with pytest.raises(ValueError, match="requested type"):
            db.get_json("k", kind)


class Route(BaseModel):
    source: str = Field(alias="target")
    target: str = Field(alias="source")


class Transfer(BaseModel):
    route: Route | None
    plan: Plan


class SwappedInput(BaseModel):
    source: str = Field(validation_alias="target")
    target: str = Field(validation_alias="source")


@pydantic.dataclasses.dataclass
class Link:
    source: str = Field(alias="target")
    target: str = Field(alias="source")


@pytest.mark.parametrize(
    "model",
    [Transfer(route=Route(source="a", target="b"), plan=Plan(max_users=5)), SwappedInput(source="a", target="b")],
)
def test_model_whose_fields_would_come_back_swapped_is_refused(db, model):
    with pytest.raises(TypeError, match=r"Invalid aliases.*source, target"):
        db.put_json("k", [model])
    assert db.get("k") is None


@pytest.mark.parametrize(
    "value",
    [Route(source="a", target="b"), Link(source="a", target="b"), Transfer(route=None, plan=Plan(max_users=5))],
)
def test_swapped_aliases_are_read_back_as_written(db, value):
    db.put_json("k", value)
    assert db.get_json("k", type(value)) == value


@pytest.mark.parametrize(
    ("stored", "kind", "expected"),
    [
        ('{"maxUsers":5}', Plan, Plan(max_users=5)),
        ('{"maxUsers":5,"max_users":6}', Plan, Plan(max_users=6)),
        ('[{"maxUsers":5}]', list[Plan | Route], [Plan(max_users=5)]),
        ('{"route":null,"plan":{"maxUsers":5}}', Transfer, Transfer(route=None, plan=Plan(max_users=5))),
    ],
)
def test_field_under_its_output_alias_is_not_replaced_by_its_default(db, stored, kind, expected):
    db.put("k", stored)
    assert db.get_json("k", kind) == expected


def test_an_output_alias_loses_no_value_if_json_changes_another_field(db):
    class Account(BaseModel):
        plans: list[Plan] = Field(alias="Plans")

    plan = Plan(max_users=500, details={"since": date(2026, 1, 1)})
    expected = Plan(max_users=500, details={"since": "2026-01-01"})
    db.put_json("k", [plan, Account(Plans=[plan])])
    assert db.get_json("k", tuple[Plan, Account]) == (expected, Account(Plans=[expected]))


@pytest.mark.parametrize(
    ("stored", "kind", "expected"),
    [
        ('{"maxSize":50}', Pool, Pool(maxSize=50)),
        # Release 0.5.0 wrote the following values.
        ('{"max_size":50,"replicas":[],"salt":"+/8="}', Pool, Pool(maxSize=50, salt=b"\xfb\xff")),
        ('{"item":{"max_users":500,"details":{}}}', Box[Plan], Box(Plan(max_users=500))),
        ('["YWJjZA=="]', list[pydantic.StrictBytes], [b"abcd"]),
    ],
)
def test_stored_values_are_read(db, stored, kind, expected):
    db.put("k", stored)
    with db.mirror() as mirror:
        assert db.get_json("k", kind) == mirror.setting("k", None, kind) == expected


def test_a_union_takes_the_member_that_fits_best(db):
    struct = msgspec.defstruct("Defaults", [("size", int, 0)])
    db.put_json("k", values := [Plan(max_users=500), struct(1), Pool(maxSize=7), 5, "5"])
    assert db.get_json("k", list[struct | Plan | Pool | PositiveInt | str]) == values


@pytest.mark.parametrize("text", [str, constr(min_length=1), Annotated[str, pydantic.AfterValidator(str.strip)]])
def test_text_in_a_union_with_bytes_is_never_decoded_as_base64(db, text):
    db.put_json("k", "prod")
    assert db.get_json("k", Plan | bytes | text) == "prod"

    stage = pydantic.dataclasses.dataclass(type("Stage", (), {"__annotations__": {"name": text | bytes}}))
    db.put_json("k", stage("prod"))
    with pytest.raises(TypeError, match="both str and bytes"):
        db.get_json("k", stage)


def test_a_secret_outside_a_model_is_rejected(db):
    with pytest.raises(TypeError, match="get_secret_value"):
        db.put_json("k", [pydantic.SecretStr("hunter2")])


def test_attrs_class_with_a_pydantic_type_is_refused_instead_of_left_unchecked(db):
    @attrs.define
    class Order:
        count: PositiveInt

    db.put_json("order", {"count": 0})
    with pytest.raises(TypeError, match="attrs class Order contains a pydantic type"):
        db.get_json("order", Order)
