"""The broken replacements for the functions that a mirror relies on. The mutants in faults.py patch them in."""

from math import inf

from kvstore.backends.cluster.watch_progress import ProgressRequests
from kvstore.client.mirrors.follower import Follower
from kvstore.client.mirrors.subscription import Subscription
from kvstore.cluster.watching.coverage import PrefixCoverage


def reply_at_once(self, watch_ids, on_progress) -> None:
    on_progress([watch and watch.subscriber.event_count() for watch in map(self._watches.get, watch_ids)])


def count_members_despite_gaps(self, since_s) -> list[int]:
    return [node_id for node_id, log in self._tailer.logs.items() if log.until_s >= since_s]


def send_to_all_subscribers(self, key, record, read_s, original=PrefixCoverage._send) -> bool:
    return original(self, key, record, inf)


async def read_for_each_round(self, node_ids, since_s, straggler_s, original=PrefixCoverage._read_undecided) -> None:
    await original(self, node_ids, inf, straggler_s)


def date_check_at_its_reply(self, began_s, waiters, original=Follower._confirm) -> None:
    original(self, self.now_s(), waiters)


def show_contents_at_first_check(self, original=Subscription.begin_check):
    self._publish()
    return original(self)


def begin_check_before_any_event(self, endpoint, stream, original=ProgressRequests.checking):
    stream.freshness.begin_check()
    return original(self, endpoint, stream)
