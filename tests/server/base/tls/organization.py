"""The certificates of an organization that has one root CA and several intermediate CAs."""

from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from ostraka._transport.tls import Tls
from ostraka_server.base import config
from ostraka_server.base.tls.certificates import Certificates

NODE_NAMES = ("*.db.example.com",)


class Organization:
    """Writes NAME.crt and NAME.key. The file of a certificate that is no CA includes its intermediate CAs."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._issued: dict[str, tuple[ec.EllipticCurvePrivateKey, bytes]] = {}
        self.issue("root", "root")
        for name, issuer in ("nodes", "root"), ("people", "root"), ("clients", "people"):
            self.issue(name, issuer)
        self.issue("n1", "nodes", "n1.db.example.com")
        self.issue("n2", "nodes", "N2.DB.example.com")
        self.issue("mail", "nodes", "mail.example.com")
        self.issue("shop", "clients", "shop.example.com")

    def issue(self, name: str, issuer: str, *hosts: str, days: int = 30) -> None:
        """Issue a certificate for `hosts`, or a CA if there are none."""
        key, now = ec.generate_private_key(ec.SECP256R1()), datetime.now(UTC)
        signer, chain = self._issued.get(issuer, (key, b""))
        subject, signed_by = (x509.Name.from_rfc4514_string(f"CN={each}") for each in (name, issuer))
        period = now - timedelta(days=1), now + timedelta(days=days)
        builder = x509.CertificateBuilder(signed_by, subject, key.public_key(), x509.random_serial_number(), *period)
        builder = builder.add_extension(x509.BasicConstraints(not hosts, None), critical=True)
        if hosts:
            names = [*map(x509.DNSName, hosts), x509.IPAddress(ip_address("127.0.0.1"))]
            builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
        pem = builder.sign(signer, hashes.SHA256()).public_bytes(Encoding.PEM)
        self._issued[name] = key, b"" if name == issuer else pem + chain
        self.crt(name).write_bytes(pem + chain if hosts else pem)
        self.key(name).write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))

    def crt(self, name: str) -> Path:
        return self.directory / f"{name}.crt"

    def key(self, name: str) -> Path:
        return self.directory / f"{name}.key"

    def settings(self, name: str, ca: str = "root", names: tuple[str, ...] = (), clients: str = "") -> config.Tls:
        """Return the settings of a node. `clients` names the CA for both the client port and the HTTP port."""
        of_clients = self.crt(clients) if clients else None
        files = {"ca": self.crt(ca), "cert": self.crt(name), "key": self.key(name)}
        return config.Tls(**files, node_names=names, client_ca=of_clients, http_ca=of_clients)

    def node(self, name: str, ca: str = "root", names: tuple[str, ...] = (), clients: str = "") -> Certificates:
        return Certificates(self.settings(name, ca, names, clients))

    def client(self, name: str, ca: str = "root") -> Tls:
        return Tls(self.crt(ca), self.crt(name), self.key(name))
