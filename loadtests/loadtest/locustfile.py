"""The file that Locust loads: the simulated users and the shape of the load."""

from locust import stats

from kvstore.loadtest import users
from kvstore.loadtest.load_test import ProfileShape
from kvstore.loadtest.samples import round_latency
from kvstore.loadtest.scenario_users import SCENARIO, load_users

vars(stats)["bucket_response_time"] = round_latency
stats.CSV_STATS_FLUSH_INTERVAL_SEC = 1  # The progress display reads the CSV files while the test runs.

# Locust finds the user classes and the shape among this module's names.
globals().update(load_users(SCENARIO) if SCENARIO else {user.__name__: user for user in users.BUILT_IN})

__all__ = ["ProfileShape"]
