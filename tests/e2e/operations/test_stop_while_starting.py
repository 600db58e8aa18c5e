"""SIGTERM ends a node whose stores take long to open, as they do during a conversion."""

import sys

import pytest

from ostraka.testing._devcluster.ports import reserved
from tests.e2e.commands import run

PROGRAM = """
import contextlib, os, signal, sys, threading
import ostraka
from ostraka_server import __main__ as node
from ostraka_server.base.config import Config
from ostraka_server.replica.disk.store import conversion

step, data_dir, replica_address, client_address = sys.argv[1:]

def convert_forever(*arguments, **options):
    os.kill(os.getpid(), signal.SIGTERM)
    threading.Event().wait()

def use():
    with ostraka.Client(client_address, timeout=60) as client:
        if step == "write":
            client.init_cluster()
            client.put("key", "value")
        print(client.get("key"))
    os.kill(os.getpid(), signal.SIGTERM)

if step == "convert":
    conversion.convert = convert_forever
    node.START_GRACE_S = 0.1
else:
    threading.Thread(target=use, daemon=True).start()

flags = {"cluster": "c", "node": "n1", "data_dir": data_dir, "members": f"n1={replica_address}/{client_address}"}
flags |= {"listen_replica": replica_address, "listen_client": client_address, "listen_http": "127.0.0.1:0"}
sys.exit(node.run(Config.from_sources(None, {}, flags)))
"""


@pytest.mark.e2e
@pytest.mark.long
def test_a_node_stops_during_a_conversion_and_keeps_its_data(tmp_path):
    with reserved(2) as ports:
        arguments = [str(tmp_path / "data"), *(f"127.0.0.1:{port}" for port in ports)]
        results = [run(sys.executable, "-c", PROGRAM, step, *arguments) for step in ("write", "convert", "read")]

    assert [result.returncode for result in results] == [0, 0, 0], [result.stderr for result in results]
    assert ["stopped while starting" in result.stderr for result in results] == [False, True, False]
    assert "value" in results[-1].stdout
