"""The whole model, and what a restore from a backup does to it."""

from dataclasses import replace

from tests.specification.model.gaps import Gaps
from tests.specification.model.listings import Listings
from tests.specification.model.locks import Locks
from tests.specification.model.quotas import Quotas
from tests.specification.model.registrations import Registrations
from tests.specification.model.retries import Retries
from tests.specification.model.rollbacks import Rollbacks
from tests.specification.model.state import Commit, Event


class Model(Quotas, Listings, Retries, Locks, Registrations, Rollbacks, Gaps):
    def erase_history(self, key: str) -> int:
        count = super().erase_history(key)
        self.doubt_results()
        return count

    def restore(self, now: float) -> None:
        """Turn a copy of the model that was taken as a backup into the model of the restored store.

        Values keep their expiry times and get new versions, whereas history entries keep their old ones. All locks are
        free, all earlier fencing tokens are rejected, and no idempotency key is remembered.
        """
        self.registrations, self.granted_fences, self.first_calls = [], set(), {}
        for lock in self.locks.values():
            lock.holders.clear()
            lock.leaders = [None]
        self.advance(now)
        self.restored_at = now
        renewed = {key: replace(self.current(key), version=self.new_version(key)) for key in self.live_keys()}
        commit = Commit(len(self.states), now, is_restore=True)
        for key, change in renewed.items():
            if not self.has_entry(change):  # Only its version dates such a value, so it counts as written now.
                renewed[key] = replace(change, commit=commit, owner=None, is_recorded=False)
                self.histories[key].lost_before = commit.index
        self.add_state(values=self.state.values | renewed)
        self.events |= {key: [*self.events[key], Event("put", change, now)] for key, change in renewed.items()}
