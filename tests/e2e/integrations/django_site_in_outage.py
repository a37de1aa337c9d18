"""A Django site with `ignore_outages`, which pauses its own node. The arguments are a mode, a URL and a process id."""

import sys

if sys.argv[1] == "gevent":
    from gevent import monkey

    monkey.patch_all()

import logging
import os
import signal
from concurrent.futures import ThreadPoolExecutor
from importlib import import_module
from logging.handlers import BufferingHandler

import django
import pytest
from django.conf import settings
from django.contrib.sessions.middleware import SessionMiddleware
from django.core.cache import cache
from django.core.management import call_command
from django.http import HttpResponse
from django.test import RequestFactory
from django.views.decorators.cache import cache_page

import kvstore
from tests.support.cluster_harness import wait_until

MODULE = "kvstore.integrations.django"
ENGINES = (MODULE, "django.contrib.sessions.backends.cache", "django.contrib.sessions.backends.cached_db")


def new_session(engine):
    session = import_module(engine).SessionStore()
    session["user"] = "alice"
    session.save()
    return session


def check_that_session_fails(session):
    request = RequestFactory().get("/", headers={"Cookie": f"sessionid={session.session_key}"})
    request.session = type(session)(session.session_key)
    with pytest.raises(kvstore.KvstoreError):
        request.session.get("user")
    assert not SessionMiddleware(HttpResponse).process_response(request, HttpResponse(status=500)).cookies


def check_that_calls_are_not_sent():
    assert cache.get("k") is None
    with pytest.raises(kvstore.Unavailable, match="was not sent"):
        cache.delete("k")


def main(url, node_pid):
    options = {"ignore_outages": True, "timeout": 2}
    settings.configure(
        SECRET_KEY="test",
        ALLOWED_HOSTS=["testserver"],
        INSTALLED_APPS=["django.contrib.sessions"],
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
        CACHES={"default": {"BACKEND": f"{MODULE}.KvstoreCache", "LOCATION": url, "OPTIONS": options}},
    )
    django.setup()
    call_command("migrate", verbosity=0)
    logging.getLogger(MODULE).addHandler(log := BufferingHandler(1000))
    sessions = list(map(new_session, ENGINES))
    cache.set_many({"k": "before", "skipped-by-child": "before"})

    os.kill(node_pid, signal.SIGSTOP)
    with ThreadPoolExecutor(4) as threads:
        checks = threads.map(check_that_session_fails, sessions)
        view = cache_page(60)(lambda request: HttpResponse("computed"))
        assert {view(RequestFactory().get("/")).content for _ in range(50)} == {b"computed"}
        threads.submit(check_that_calls_are_not_sent).result()
        list(checks)
    if (child := os.fork()) == 0:
        try:
            check_that_calls_are_not_sent()
            cache.set("skipped-by-child", "during")
        finally:
            os.kill(node_pid, signal.SIGCONT)

    wait_until(lambda: cache.get("k") == "before", "the cache is back")
    assert cache.get("skipped-by-child") is None
    with kvstore.connect(url) as db:
        wait_until(lambda: not db.exists("django-cache//:1:skipped-by-child"), "the entry is deleted")
    if child:
        assert os.waitpid(child, 0)[1] == 0
        assert [type(each)(each.session_key)["user"] for each in sessions] == ["alice"] * 3
        began, ended = (record.getMessage() for record in log.buffer)
        assert began.startswith("Cache unavailable")
        assert "deletes: 1," in ended
        assert "writes: 100" in ended


if __name__ == "__main__":
    main(sys.argv[2], int(sys.argv[3]))
