"""The application as Celery tasks. Messages and results are files in the working directory."""

from pathlib import Path

import application
from celery import Celery
from celery.exceptions import SoftTimeLimitExceeded

for directory in ("results", "messages", "outbox"):
    Path(directory).mkdir(exist_ok=True)
queue = Celery(broker="filesystem://", backend="file://results")
queue.conf.broker_transport_options = {
    "data_folder_in": "messages",
    "data_folder_out": "outbox",
    "polling_interval": 0.02,
}
queue.conf.worker_prefetch_multiplier = 0


def deliver():
    """Show the sent messages to the worker, which could otherwise read one that is only half written."""
    for message in sorted(Path("outbox").iterdir()):
        message.rename(Path("messages") / message.name)


@queue.task(name="work")
def work(name):
    return application.work(name)


@queue.task(name="overrun", soft_time_limit=1)
def overrun():
    try:
        application.write_forever()
    except SoftTimeLimitExceeded:
        return "interrupted"
