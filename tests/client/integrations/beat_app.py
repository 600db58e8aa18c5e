"""A Celery application with one periodic task. Its broker and its output are in the working directory."""

import os
from pathlib import Path

from celery import Celery

from ostraka.integrations import celery as integration

OWN = Path(str(os.getpid()))
"""Where this process writes its files. The transport would read an incomplete file, or wait for a frozen writer."""
OWN.mkdir()


class Scheduler(integration.Scheduler):
    """Passes the sender and the number of the run to each task."""

    def apply_async(self, entry, **options):
        entry.args = (os.getpid(), entry.total_run_count + 1)
        super().apply_async(entry, **options)
        for message in OWN.glob("*.msg"):
            message.rename(Path("queue", message.name))


app = Celery("shop", broker="filesystem://")
app.conf.update(
    broker_transport_options={
        "data_folder_in": "queue",
        "data_folder_out": str(OWN),
        "control_folder": str(OWN),
        "polling_interval": 0.05,
    },
    worker_enable_remote_control=False,
    worker_prefetch_multiplier=0,
    beat_scheduler=f"{__name__}:Scheduler",
    beat_schedule={"note": {"task": "note", "schedule": 0.2}},
    ostraka_beat_lock_timeout=2,
)


@app.task(name="note")
def note(sender, number):
    with Path("runs").open("a") as runs:
        runs.write(f"{sender} {number}\n")
