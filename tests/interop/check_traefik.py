"""Traefik reads its routes from the store, and its watch follows changes after the leader is killed."""

from ostraka.testing._devcluster.ports import find_free
from tests.interop.programs import Programs, until
from tests.interop.store import Store, fetch


def test_traefik_follows_its_routes(store: Store, programs: Programs) -> None:
    address = f"127.0.0.1:{find_free(1)[0]}"

    def add_route(name: str) -> None:
        store.put(f"traefik/http/routers/{name}/service", "ping@internal")
        store.put(f"traefik/http/routers/{name}/rule", f"Path(`/{name}`)")

    def expect(name: str, status: int) -> None:
        until(lambda: fetch(address, f"/{name}")[0] == status, f"/{name} has the status {status}")

    add_route("first")
    programs.start(
        "traefik",
        "traefik",
        "--global.checknewversion=false",
        "--global.sendanonymoususage=false",
        f"--entrypoints.web.address={address}",
        "--ping.entrypoint=web",
        "--ping.manualrouting=true",
        f"--providers.etcd.endpoints={','.join(store.grpc)}",
    )
    expect("first", 200)
    assert fetch(address, "/second")[0] == 404
    with store.leader_killed():
        add_route("second")
        expect("second", 200)
    store.call("kv/deleterange", key="traefik/http/routers/first/", range_end="traefik/http/routers/first0")
    expect("first", 404)
    assert fetch(address, "/second")[0] == 200
