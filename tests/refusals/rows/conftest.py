from collections.abc import Iterator

import pytest

from tests.refusals.columns import COLUMNS, Refusal
from tests.refusals.deployment import Deployment
from tests.specification.stores.virtual import VirtualEnvironment
from tests.support.tiers import extended

QUICK_COLUMNS = ("byte-quota",)


@pytest.fixture(params=[name if name in QUICK_COLUMNS else extended(name) for name in COLUMNS])
def refusal(request: pytest.FixtureRequest) -> Refusal:
    return COLUMNS[request.param]


@pytest.fixture
def deployment(refusal: Refusal) -> Iterator[Deployment]:
    with VirtualEnvironment() as environment:
        yield Deployment(refusal.store(environment), refusal.rate_per_s)
