"""The entry point for running Locust directly, on a kvstore cluster, an engine such as etcd, or a file.

    locust -f loadtests/locustfile.py                                              # web interface, nodes of `make run`
    locust -f loadtests/locustfile.py --nodes http://a:7001,http://b:7001 -u 50 -t 2m --headless
    locust -f loadtests/locustfile.py --nodes etcd://a,b,c -u 50 -t 2m --headless
    locust -f loadtests/locustfile.py --threshold-profile spike -u 200 -t 10m --headless --csv spike --html spike.html

Unlike `kvstore loadtest`, this leaves the users' keys in the store.
"""

from kvstore.loadtest.locustfile import HotKeyUser, LockUser, ProfileShape, ReadMostlyUser, WriteHeavyUser

__all__ = ["HotKeyUser", "LockUser", "ProfileShape", "ReadMostlyUser", "WriteHeavyUser"]
