"""Starts nginx or HAProxy in front of one gRPC server. Each opens its own HTTP/2 connections to the server."""

from collections.abc import Callable
from pathlib import Path

from ostraka.testing._devcluster.ports import find_free
from tests.interop.programs import Programs, until_listening

NGINX = """
daemon off; master_process off; pid nginx.pid; error_log stderr; events {{}}
http {{
    access_log off;
    client_body_temp_path temp; proxy_temp_path temp; fastcgi_temp_path temp; uwsgi_temp_path temp; scgi_temp_path temp;
    upstream node {{ server {server}; keepalive 16; }}
    server {{
        http2 on;
        client_max_body_size 0;
        keepalive_requests 1000000;
        {listen}
    }}
}}
"""
NGINX_PLAIN = "listen {address}; location / {{ grpc_pass grpc://node; }}"
NGINX_TLS = """
        listen {address} ssl; ssl_certificate n1.crt; ssl_certificate_key n1.key;
        grpc_ssl_certificate n1.crt; grpc_ssl_certificate_key n1.key;
        grpc_ssl_verify on; grpc_ssl_trusted_certificate ca.crt; grpc_ssl_name n1;
        location / {{ grpc_pass grpcs://node; }}
"""
# With its default threads and buffers, HAProxy 2.6 cuts off or stalls concurrent large messages, whatever the server.
HAPROXY = """
global
    maxconn 200
    nbthread 1
    tune.bufsize 1000000
listen node
    mode http
    timeout connect 3m
    timeout client 3m
    timeout server 3m
    bind {address} {front}
    server n1 {server} {back}
"""


def nginx(programs: Programs, server: str, certificates: Path | None) -> str:
    """Return the address of a new nginx. With `certificates`, it uses TLS on both sides, as the node n1."""
    address = f"127.0.0.1:{find_free(1)[0]}"
    if certificates is not None:
        programs.copy_certificates(certificates, "n1")
    listen = (NGINX_PLAIN if certificates is None else NGINX_TLS).format(address=address)
    file = programs.write("nginx.conf", NGINX.format(server=server, listen=listen))
    programs.start("nginx", "nginx", "-p", str(programs.directory), "-c", file, "-e", "stderr")
    until_listening(address)
    return address


def haproxy(programs: Programs, server: str, certificates: Path | None) -> str:
    """Return the address of a new HAProxy. With `certificates`, it uses TLS on both sides, as the node n1."""
    address, front, back = f"127.0.0.1:{find_free(1)[0]}", "proto h2", "proto h2"
    if certificates is not None:
        ca, *own = programs.copy_certificates(certificates, "n1")
        front = f"ssl alpn h2 crt {programs.write('n1.pem', ''.join(Path(each).read_text() for each in own))}"
        back = f"{front} ca-file {ca}"
    file = programs.write("haproxy.cfg", HAPROXY.format(address=address, server=server, front=front, back=back))
    programs.start("haproxy", "haproxy", "-f", file)
    until_listening(address)
    return address


def direct(programs: Programs, server: str, certificates: Path | None) -> str:
    """Return the server's own address."""
    return server


type Route = Callable[[Programs, str, Path | None], str]
ROUTES: tuple[Route, ...] = (direct, nginx, haproxy)
