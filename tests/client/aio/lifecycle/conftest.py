"""The two dimensions of the table: threads or asyncio, and the kind of object."""

import pytest

from tests.client.aio.lifecycle.stage import AsyncioStage, ThreadsStage
from tests.client.aio.lifecycle.subjects import SUBJECTS


@pytest.fixture(params=[ThreadsStage, AsyncioStage], ids=["threads", "asyncio"])
def stage(request):
    with request.param() as stage:
        yield stage


@pytest.fixture(params=SUBJECTS)
def subject(request, stage):
    return SUBJECTS[request.param](stage)
