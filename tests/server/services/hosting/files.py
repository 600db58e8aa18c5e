"""A hosted node whose stores are real files."""

from ostraka._util.clock import next_turn
from ostraka_server.replica.disk.directory.data_directory import cluster_id
from ostraka_server.replica.disk.directory.storage import open_log
from ostraka_server.replica.disk.store import FileFactory
from tests.rigs.node.base import FORMED
from tests.rigs.node.disk import Disk, InlineRunner
from tests.rigs.node.hosted import CONFIG, HostedNode


class Threadlike(InlineRunner):
    """A runner that delivers each result one iteration later, as a thread does."""

    async def run(self, work):
        result = await super().run(work)
        await next_turn()
        return result


class Files(Disk):
    """A disk whose stores are real files, so that each image has a file name."""

    def __init__(self, directory):
        super().__init__()
        self.directory = directory

    def store(self, group):
        return FileFactory(self.directory / f"group-{group}.db")

    def runner(self, name):
        self.runners[name] = Threadlike()
        return self.runners[name]


async def started_on_files(clock, directory):
    disk = Files(directory)
    open_log(CONFIG, cluster_id(FORMED.members), disk, must_exist=False).close()
    return await HostedNode.started(clock, disk)
