"""Leaves one group without a leader, while the other groups on the same nodes keep working."""

from contextlib import contextmanager
from unittest.mock import patch

from ostraka_server.replica.driver.driver import Driver


@contextmanager
def without_a_leader(number):
    """Drop all messages of this group within the context."""
    deliver = Driver._deliver

    def deliver_to_other_groups(driver, node, group, *message):
        if group != number:
            deliver(driver, node, group, *message)

    with patch.object(Driver, "_deliver", deliver_to_other_groups):
        yield
