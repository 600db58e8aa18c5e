"""A Celery application whose main process has made calls. Its broker is the working directory."""

from celery import Celery, signals

from tests.e2e.forking import app

TASKS = 6

celery = Celery(broker="filesystem://")
celery.conf.broker_transport_options = {"data_folder_in": ".", "data_folder_out": ".", "polling_interval": 0.05}
celery.conf.worker_enable_remote_control = False
celery.conf.worker_prefetch_multiplier = TASKS


@celery.task
def count() -> None:
    app.client.put(f"{app.PREFIX}done/{app.count()}", "")


@signals.worker_ready.connect
def submit(**_: object) -> None:
    for _index in range(TASKS):
        count.delay()
