"""The components of a node that all request handlers share."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from kvstore.cluster.locks.service import ClusterLocks
from kvstore.cluster.runtime.tasks import Tasks
from kvstore.server.auth.audit import AuditLog
from kvstore.server.http.access.authorization import AccessControl
from kvstore.server.http.admission.overload import OverloadController
from kvstore.server.http.admission.rate_limits import RateLimiter
from kvstore.server.http.admission.value_budget import ValueBudget
from kvstore.server.http.parsing.bodies import BodyReader
from kvstore.server.http.parsing.parameters import QueryParser
from kvstore.server.member.cluster_operations import ClusterOperations
from kvstore.server.member.cluster_view import ClusterView
from kvstore.server.metrics import Metrics
from kvstore.server.problems.collector import ProblemCollector
from kvstore.server.problems.presentation import ProblemPresenter
from kvstore.server.stats.key_sample import KeySample


@dataclass(frozen=True, slots=True)
class HttpService:
    """Gives request handlers access to the cluster, and to the node's limits and access control."""

    cluster: ClusterOperations
    locks: ClusterLocks
    view: ClusterView
    bodies: BodyReader
    overload: OverloadController
    metrics: Metrics
    query_parsers: Mapping[str, QueryParser]
    value_bytes_max: int
    wall_ms: Callable[[], int]
    """Returns the Unix time in milliseconds. It is this node's own, so TTLs use `view.cluster_time_ms`."""
    scheme: str
    """The URL scheme that this node serves: "http" or "https"."""
    access: AccessControl | None
    """The node's access control, or None if authentication is off."""
    cluster_secret: bytes = field(repr=False)
    rates: RateLimiter | None
    """The counters and rate limits of the access tokens, or None if authentication is off."""
    audit: AuditLog | None
    tasks: Tasks
    budget: ValueBudget
    address: str
    """The HTTP address that this node advertises."""
    problems: ProblemCollector
    problem_presenter: ProblemPresenter
    key_sample: KeySample = field(default_factory=KeySample)
