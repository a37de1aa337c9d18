"""Makes the commits of `kvstore copy` conditional on the engine not being promoted."""

from kvstore.api.bodies.copy_state import Promotion
from kvstore.backends.engines import layout
from kvstore.backends.engines.engine import Cell


class PromotionCondition:
    def __init__(self) -> None:
        self.expected = {layout.PROMOTION: 0}
        """The condition for each commit: a revision of the promotion key at which the engine was not promoted."""

    def update(self, cell: Cell | None) -> None:
        """Take the current state of the promotion key. Raise ConditionFailed if the engine is promoted."""
        if cell:
            layout.decode(cell, Promotion).check()
        self.expected = {layout.PROMOTION: cell.revision if cell else 0}
