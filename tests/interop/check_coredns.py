"""CoreDNS serves address records from the store, also after the leader is killed."""

import json

from ostraka.testing._devcluster.ports import reserved
from tests.interop.programs import Programs, until
from tests.interop.store import Store

# Patroni's installation includes dnspython.
QUERY = """
import sys, dns.message, dns.query
response = dns.query.tcp(dns.message.make_query("web.example.test.", "A"), "127.0.0.1", 30, int(sys.argv[1]))
print(*sorted(record.address for records in response.answer for record in records))
"""
COREFILE = """
example.test:{port} {{
    bind 127.0.0.1
    errors
    etcd {{
        endpoint {endpoints}
    }}
}}
"""


def test_coredns_serves_the_records_under_a_prefix(store: Store, programs: Programs) -> None:
    with reserved(1) as ports:  # The reservation must end, because CoreDNS needs the UDP port too.
        (port,) = ports

    def add_record(name: str, host: str) -> None:
        store.put(f"/skydns/test/example/web/{name}", json.dumps({"host": host}))

    def expect(addresses: str) -> None:
        until(lambda: programs.output("python", "-c", QUERY, str(port)) == addresses, f"the name has {addresses}")

    add_record("a", "127.0.0.11")
    corefile = COREFILE.format(port=port, endpoints=" ".join(f"http://{address}" for address in store.grpc))
    programs.start("coredns", "coredns", "-conf", programs.write("Corefile", corefile))
    expect("127.0.0.11")
    with store.leader_killed():
        add_record("b", "127.0.0.12")
        expect("127.0.0.11 127.0.0.12")
