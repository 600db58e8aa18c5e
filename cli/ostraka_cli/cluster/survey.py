"""Collects the responses from which `_protocol/health/verdict.py` judges a cluster."""

import asyncio
from collections.abc import Callable

from ostraka._protocol.health.survey import Survey
from ostraka.errors import Retryable
from ostraka_cli.common.node_status import request_each, request_states
lazy from ostraka.aio import Client
lazy from ostraka.v1.cluster_pb2 import MembersResponse


async def survey(client: Client, timeout: Callable[[], float], known: MembersResponse | None = None) -> Survey:
    """Request the cluster's member list and each member's status. `timeout` returns the timeout of the next request.

    The request for the list can time out at a frozen node although other nodes would respond. The list `known`, from an
    earlier survey, is then used instead.
    """
    try:
        members = await client.members(timeout=timeout())
    except Retryable:
        if known is None:
            raise
        members = known
    seconds = timeout()
    nodes, report = await asyncio.gather(
        request_each(client, members.members, seconds), request_states(client, seconds)
    )
    return Survey(members, nodes, report)
