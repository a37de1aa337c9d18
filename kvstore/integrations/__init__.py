"""Adapters that let other libraries use kvstore: Django's cache, the `limits` rate limiter, Locust and pytest.

Each module is a thin layer over the public client. This package imports none of its modules, so a library has to be
installed only if its adapter is used. Start with django/, limits.py, locust.py or pytest_plugin.py.
"""
