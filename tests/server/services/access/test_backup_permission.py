"""The permission `backup` suffices for every kind of backup."""

import pytest

from ostraka.backup.reader import BackupReader
from ostraka.errors import PermissionDenied
from ostraka.v1.access_pb2 import BACKUP, AccessGrant
from ostraka_server.routing.gateway.routing import SYSTEM_GROUP
from ostraka_server.services.cluster.backups import last_backup_s
from tests.simulation.stack.helpers.access_setup import change, new_user, token_of, turn_on
from tests.simulation.stack.helpers.backups import create, create_stale, update, values_of_cuts
from tests.simulation.stack.simulator.cluster import run

pytestmark = pytest.mark.simulation


@pytest.mark.deep
def test_it_suffices_for_confirmed_incremental_and_stale_backups(tmp_path, caplog):
    path = tmp_path / "shop.db"

    async def scenario(cluster):
        await turn_on(cluster)
        await change(cluster, *new_user("nightly", [AccessGrant(permission=BACKUP)]))
        root, nightly = (cluster.client(token=token_of(name)) for name in ("root", "nightly"))
        await root.split("m")
        await root.put("a", "1", ttl=600)

        await create(nightly, path)
        await root.put("z", "2")
        await update(nightly, path)
        await create_stale(nightly, [cluster.nodes[0].address], tmp_path / "stale.db")
        assert "denied a request" not in caplog.messages
        assert all(map(last_backup_s, cluster.groups(SYSTEM_GROUP)))

        with pytest.raises(PermissionDenied):
            await nightly.put("a", "3")

    run(scenario)
    assert values_of_cuts(path) == [{b"a": b"1"}, {b"a": b"1", b"z": b"2"}]
    with BackupReader(path) as backup:
        assert all(cut.confirmation.is_confirmed for cut in backup.cuts())
