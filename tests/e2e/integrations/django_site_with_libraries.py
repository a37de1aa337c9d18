"""A site with django-cachalot, django-axes and `cached_db` sessions. The arguments are a directory and a step."""

import os
import signal
import sys
from pathlib import Path

import django
import pytest
from django.conf import settings
from django.contrib.auth import authenticate, get_user_model
from django.contrib.sessions.backends.cached_db import SessionStore
from django.core.management import call_command
from django.db import connection, transaction
from django.test import RequestFactory
from django.test.utils import CaptureQueriesContext

import kvstore


def log_in(address, password="right"):
    return authenticate(RequestFactory().post("/", REMOTE_ADDR=address), username="carol", password=password)


def active_users():
    return sorted(get_user_model().objects.filter(is_active=True).values_list("username", flat=True))


def check_that_query_is_cached(expected):
    assert active_users() == expected
    with CaptureQueriesContext(connection) as queries:
        assert active_users() == expected
    assert not queries


def work_until_killed_in_outage(session_file):
    call_command("migrate", verbosity=0)
    users = get_user_model().objects
    for name in ("alice", "bob", "carol"):
        users.create_user(name, password="right")
    for password in ("wrong", "wrong", "wrong", "right"):
        assert log_in("192.0.2.1", password) is None
    changed, ended = sessions = SessionStore(), SessionStore()
    for session in sessions:
        session["role"] = "admin"
        session.save()
    session_file.write_text(f"{changed.session_key} {ended.session_key}")
    check_that_query_is_cached(["alice", "bob", "carol"])

    input("ready\n")
    users.filter(username="alice").update(is_active=False)
    with transaction.atomic():
        users.filter(username="bob").update(is_active=False)
    assert users.count() == 3
    with pytest.raises(kvstore.KvstoreError):
        log_in("192.0.2.1")
    changed["role"] = "guest"
    changed.save()
    with pytest.raises(kvstore.KvstoreError):
        ended.flush()
    os.kill(os.getpid(), signal.SIGKILL)


def check_after_outage(session_file):
    check_that_query_is_cached(["carol"])
    assert [SessionStore(key).get("role") for key in session_file.read_text().split()] == ["guest", None]
    assert log_in("192.0.2.1") is None
    assert log_in("192.0.2.2") is not None


if __name__ == "__main__":
    directory, options = Path(sys.argv[1]), {"ignore_outages": True, "timeout": 2}
    settings.configure(
        SECRET_KEY="test",
        INSTALLED_APPS=[*(f"django.contrib.{app}" for app in ("auth", "contenttypes", "sessions")), "axes", "cachalot"],
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": directory / "site.db"}},
        CACHES={"default": {"BACKEND": "kvstore.integrations.django.KvstoreCache", "OPTIONS": options}},
        AUTHENTICATION_BACKENDS=["axes.backends.AxesStandaloneBackend", "django.contrib.auth.backends.ModelBackend"],
        AXES_HANDLER="axes.handlers.cache.AxesCacheHandler",
        PASSWORD_HASHERS=["django.contrib.auth.hashers.MD5PasswordHasher"],
    )
    django.setup()
    {"work": work_until_killed_in_outage, "check": check_after_outage}[sys.argv[2]](directory / "sessions")
