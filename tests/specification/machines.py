"""Combines the rules into machines. A machine with the rules of one area reaches deeper states of that area."""

from functools import cache

from tests.specification.machine import Machine
from tests.specification.rules.availability import AvailabilityRules
from tests.specification.rules.backups import BackupRules
from tests.specification.rules.clocks import ClockRules
from tests.specification.rules.commands import CommandRules
from tests.specification.rules.consistency_policies import ConsistencyPolicyRules
from tests.specification.rules.consul import ConsulRules
from tests.specification.rules.copies import CopyRules
from tests.specification.rules.django_cache import DjangoRules
from tests.specification.rules.django_outages import DjangoOutageRules
from tests.specification.rules.forgetting import ForgettingRules
from tests.specification.rules.history import HistoryRules
from tests.specification.rules.http import HttpRules
from tests.specification.rules.limits import LimitRules
from tests.specification.rules.listings import ListingRules
from tests.specification.rules.locks import LockRules
from tests.specification.rules.mirrors import MirrorRules
from tests.specification.rules.outages import RestartRules, SiteRules
from tests.specification.rules.patches import PatchOutageRules, PatchRules
from tests.specification.rules.policy_changes import PolicyChangeRules
from tests.specification.rules.quorums import QuorumRules
from tests.specification.rules.quotas import QuotaRules
from tests.specification.rules.rate_limits import RateLimitRules
from tests.specification.rules.registrations import RegistrationRules
from tests.specification.rules.retries import RetryRules
from tests.specification.rules.rollbacks import RollbackRules
from tests.specification.rules.session_ranges import SessionRangeRules
from tests.specification.rules.staleness import StalenessRules
from tests.specification.rules.token_renewals import TokenRenewalRules
from tests.specification.rules.tokens import TokenRules
from tests.specification.rules.transfers import TransferRules
from tests.specification.rules.watches import WatchRules

AREAS = {
    "keys": (RetryRules, SessionRangeRules, ListingRules, LimitRules, RestartRules),
    "history": (RollbackRules, RegistrationRules, RestartRules),
    "locks": (LockRules, RegistrationRules, RestartRules),
    "forgetting": (ForgettingRules, RestartRules),
    "watches": (WatchRules,),
    "mirrors": (MirrorRules,),
    "copies": (CopyRules, TransferRules),
    "backups": (BackupRules, HistoryRules, LockRules),
    "outages": (SiteRules, WatchRules, ListingRules),
    "adapters": (DjangoRules, RateLimitRules),
    "cache-outages": (DjangoOutageRules,),
    "consul": (ConsulRules,),
    "commands": (CommandRules,),
    "http": (HttpRules,),
    "tokens": (TokenRenewalRules,),
    "quotas": (QuotaRules, RestartRules),
    "policy-changes": (PolicyChangeRules,),
    "consistency-policies": (ConsistencyPolicyRules,),
    "clocks": (ClockRules,),
    "quorums": (QuorumRules,),
    "staleness": (StalenessRules, RestartRules),
    "availability": (AvailabilityRules,),
    "patches": (PatchRules, WatchRules, HistoryRules, RestartRules),
    "patch-quotas": (PatchRules, QuotaRules),
    "patch-outages": (PatchOutageRules,),
    "everything": (
        *(RollbackRules, RetryRules, SessionRangeRules, ListingRules, LockRules, WatchRules, RegistrationRules),
        *(TransferRules, BackupRules, RestartRules),
    ),
}
"""Every area also has the basic writes, and the rules for access tokens."""


@cache
def machine_class(area: str, is_namespaced: bool = False) -> type[Machine]:
    rules = (each for each in AREAS[area] if not (is_namespaced and each is BackupRules))
    return type(area.title(), (*rules, TokenRules), {"area": area})
