"""The file that Locust loads: the simulated users and the shape of the load."""

from locust import stats

from kvstore.loadtest.load_test import ProfileShape
from kvstore.loadtest.users import HotKeyUser, LockUser, ReadMostlyUser, WorkloadUser, WriteHeavyUser

stats.CSV_STATS_FLUSH_INTERVAL_SEC = 1  # The progress display reads the CSV files while the test runs.

__all__ = ["HotKeyUser", "LockUser", "ProfileShape", "ReadMostlyUser", "WorkloadUser", "WriteHeavyUser"]
