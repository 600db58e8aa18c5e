"""One group without a leader, while the others on the same nodes go on."""

from contextlib import contextmanager
from unittest.mock import patch

from ostraka_server.driver.driver import Driver


@contextmanager
def without_a_leader(number):
    """No node hears another in this group."""
    take = Driver._deliver

    def hear_others(driver, node, group, *message):
        if group != number:
            take(driver, node, group, *message)

    with patch.object(Driver, "_deliver", hear_others):
        yield
