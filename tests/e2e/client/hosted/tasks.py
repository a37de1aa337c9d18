"""The application as Celery tasks. Messages and results are files in the working directory."""

from pathlib import Path

import application
from celery import Celery
from celery.exceptions import SoftTimeLimitExceeded

Path("results").mkdir(exist_ok=True)
Path("messages").mkdir(exist_ok=True)
queue = Celery(broker="filesystem://", backend="file://results")
queue.conf.broker_transport_options = {
    "data_folder_in": "messages",
    "data_folder_out": "messages",
    "polling_interval": 0.02,
}
queue.conf.worker_prefetch_multiplier = 0


@queue.task(name="work")
def work(name):
    return application.work(name)


@queue.task(name="overrun", soft_time_limit=1)
def overrun():
    try:
        application.write_forever()
    except SoftTimeLimitExceeded:
        return "interrupted"
