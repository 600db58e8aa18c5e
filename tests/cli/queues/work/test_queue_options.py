"""The command line of a worker overrides the options of the application's queue, which override the defaults."""

import pytest

from ostraka_cli.queues.work.application import Application
from ostraka_cli.queues.work.runner import Runner
from tests.rigs.clocks import virtual_time
from tests.rigs.transport.real_node import over_shards


@pytest.mark.parametrize(("given", "expected"), [(set(), (40, 7)), ({"ttl"}, (10, 7)), ({"max_deliveries"}, (40, 2))])
@virtual_time
async def test_only_the_options_on_the_command_line_override_the_application(clock, given, expected):
    async with over_shards(clock) as client:
        application = Application(print, None, [client], [client.queue("mail", ttl=40, max_deliveries=7)])
        options = Runner(application, [b"mail"], {"ttl": 10, "max_deliveries": 2}, {}, given)._options_for(b"mail")
    assert (options["ttl"], options["max_deliveries"]) == expected
