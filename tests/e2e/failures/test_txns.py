"""Cross-shard transactions whose coordinators are killed between any two steps."""

import asyncio

import pytest

from tests.e2e.scenarios.crashing_node import MOMENTS
from tests.e2e.scenarios.txns import die_between_steps

pytestmark = [pytest.mark.e2e, pytest.mark.ci]


@pytest.mark.parametrize(("deaths", "transfers"), [(2, 2), pytest.param(len(MOMENTS), 10, marks=pytest.mark.long)])
def test_a_transaction_is_atomic_if_its_coordinator_crashes_between_two_steps(tmp_path, deaths, transfers):
    figures = asyncio.run(die_between_steps(tmp_path, callers=10, deaths=deaths))
    assert figures["transfers"] > transfers
