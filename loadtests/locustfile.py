"""The entry point for Locust. It generates load on a kvstore cluster, an engine such as etcd, or a file.

    locust -f loadtests/locustfile.py                                              # web interface, nodes of `make run`
    locust -f loadtests/locustfile.py --nodes http://a:7001,http://b:7001 -u 50 -t 2m --headless
    locust -f loadtests/locustfile.py --nodes etcd://a,b,c -u 50 -t 2m --headless
    locust -f loadtests/locustfile.py --threshold-profile spike -u 200 -t 10m --headless --csv spike --html spike.html

docs/design/verification.md#load-tests describes the users, the profiles and the report.
"""

from locust import stats

from loadtests.load_test import ProfileShape
from loadtests.users import HotKeyUser, LockUser, ReadMostlyUser, WriteHeavyUser

stats.CSV_STATS_FLUSH_INTERVAL_SEC = 1  # The progress display reads the CSV files while the test runs.

__all__ = ["HotKeyUser", "LockUser", "ProfileShape", "ReadMostlyUser", "WriteHeavyUser"]
