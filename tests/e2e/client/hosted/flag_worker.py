"""An application that loads two mirrors before its server forks. It neither keeps nor reads the one with on_change."""

import os
import sys
from pathlib import Path

import kvstore


def record(key, old, new):
    with Path(f"calls-{os.getpid()}").open("a") as file:
        print(new.text, file=file)


client = kvstore.connect(timeout=60)
client.namespace("app/").mirror(on_change=record, initial=True)
flags = client.mirror("app/")

if "uwsgi" in sys.modules:  # This replaces the client's hook, as importing uwsgidecorators does.
    sys.modules["uwsgi"].post_fork_hook = Path("hook-was-called").touch
elif "celery" in sys.modules:
    import celery

    app = celery.Celery(broker="memory://")


def use_client():
    client.exists("app/flag")
    Path(f"worker-{os.getpid()}").touch()


def application(environ, start_response):
    body = flags["app/flag"].value
    start_response("200 OK", [("Content-Length", str(len(body)))])
    return [body]


if __name__ == "__main__":
    import multiprocessing
    import signal

    with multiprocessing.get_context(sys.argv[1]).Pool(2, initializer=use_client):
        signal.pause()
