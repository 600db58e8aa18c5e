"""`ostraka upgrade` predicts that reachable nodes will refuse local callers without credentials."""

from unittest.mock import Mock

import pytest

from ostraka.v1.access_pb2 import ACCESS_AUDIT, ACCESS_OFF, ACCESS_ON, WhoAmIResponse
from ostraka.v1.cluster_pb2 import StatusResponse
from ostraka_cli.cluster.upgrade import _loopback_warnings


@pytest.mark.parametrize(
    ("status", "tls", "mode", "is_predicted"),
    [
        ({}, ["ca"], ACCESS_OFF, True),
        ({}, ["ca"], ACCESS_AUDIT, True),
        ({}, ["ca"], ACCESS_ON, False),
        ({}, ["ca", "cert"], ACCESS_OFF, False),
        ({"feature_level": 18}, ["ca"], ACCESS_OFF, False),
        ({"trusts_any_name": True}, ["ca"], ACCESS_OFF, False),
        ({"certificate_expires_ms": 0}, [], ACCESS_OFF, False),
    ],
)
def test_the_end_of_the_exception_for_local_callers_is_predicted(status, tls, mode, is_predicted):
    node = StatusResponse(**{"header": {"node": "n1"}, "feature_level": 17, "certificate_expires_ms": 1} | status)
    session = Mock(tls=tls, run=lambda work: WhoAmIResponse(mode=mode))
    assert ["n1 will refuse" in each for each in _loopback_warnings(session, [node])] == [True] * is_predicted
