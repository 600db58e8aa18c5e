"""Creates the CAs and the certificates of a release as Secrets, and renews the certificates.

The Secrets have the same names and keys as those of cert-manager. A CA is never replaced.
"""

import json
import subprocess
import sys
import tempfile
from base64 import b64decode, b64encode
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

from api import Api, ApiError
from cryptography import x509
from cryptography.exceptions import InvalidSignature

VALID_DAYS = 365
RENEW_BEFORE = timedelta(days=120)
OWNER = "app.kubernetes.io/name"


class Rejected(Exception):
    """The existing Secrets need an operator's decision."""


class Secrets:
    """The Secrets of one release, by the suffixes of their names."""

    def __init__(self, api: Api, name: str, suffixes: list[str]) -> None:
        self._api = api
        self._name = name
        self._found: dict[str, Any] = {}
        for suffix in suffixes:
            try:
                secret = api.request("GET", f"secrets/{self.name(suffix)}")
            except ApiError as error:
                if error.status != 404:
                    raise
                continue
            if secret["metadata"].get("labels", {}).get(OWNER) != f"{name}-certs":
                raise Rejected(
                    f"the Secret {self.name(suffix)} was not created by this Job; to keep using it, set tls.source to "
                    "existing or cert-manager"
                )
            self._found[suffix] = secret

    def __contains__(self, suffix: str) -> bool:
        return suffix in self._found

    def name(self, suffix: str) -> str:
        return f"{self._name}-{suffix}"

    def read(self, suffix: str, key: str) -> bytes:
        return b64decode(self._found[suffix]["data"][key])

    def save(self, suffix: str, directory: Path, ca: str) -> None:
        """Store the files SUFFIX.crt, SUFFIX.key and CA.crt. This fails if another run has changed the Secret."""
        files = {"tls.crt": f"{suffix}.crt", "tls.key": f"{suffix}.key", "ca.crt": f"{ca}.crt"}
        data = {key: b64encode((directory / file).read_bytes()).decode() for key, file in files.items()}
        if suffix in self:
            self._api.request("PUT", f"secrets/{self.name(suffix)}", {**self._found[suffix], "data": data})
        else:
            metadata = {"name": self.name(suffix), "labels": {OWNER: f"{self._name}-certs"}}
            self._api.request("POST", "secrets", {"metadata": metadata, "type": "kubernetes.io/tls", "data": data})
        print(f"Saved the Secret {self.name(suffix)}", flush=True)


def is_current(pem: bytes, ca_pem: bytes, hosts: list[str], now: datetime) -> bool:
    """Return whether a certificate is from this CA, has all these DNS names, and is not due for renewal."""
    certificate = x509.load_pem_x509_certificate(pem)
    try:
        certificate.verify_directly_issued_by(x509.load_pem_x509_certificate(ca_pem))
    except ValueError, InvalidSignature:
        return False

    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    has_names = set(hosts) <= set(names.get_values_for_type(x509.DNSName))
    return has_names and certificate.not_valid_after_utc - now > RENEW_BEFORE


def issue(secrets: Secrets, ca: str, subjects: dict[str, list[str]], now: datetime) -> None:
    """Create one CA if necessary, and issue its missing and outdated certificates. Only nodes have host names."""
    if ca not in secrets and (orphans := [secrets.name(each) for each in subjects if each in secrets]):
        raise Rejected(
            f"the Secret {secrets.name(ca)} is missing, and a new CA would lock out the holders of the old "
            f"certificates; restore it, or delete the Secrets {', '.join(orphans)} too"
        )

    due = [
        subject
        for subject, hosts in subjects.items()
        if subject not in secrets
        or not is_current(secrets.read(subject, "tls.crt"), secrets.read(ca, "tls.crt"), hosts, now)
    ]
    if not due:
        return

    with tempfile.TemporaryDirectory() as temporary:
        directory = Path(temporary)
        if ca in secrets:
            (directory / f"{ca}.crt").write_bytes(secrets.read(ca, "tls.crt"))
            (directory / f"{ca}.key").write_bytes(secrets.read(ca, "tls.key"))
        options = [
            f"--node={each}={','.join(subjects[each])}" if subjects[each] else f"--client={each}" for each in due
        ]
        command = [sys.executable, "-P", "-m", "ostraka", "certs", temporary, f"--days={VALID_DAYS}", *options]
        if (result := subprocess.run(command, capture_output=True, text=True)).returncode != 0:
            raise Rejected(result.stderr.strip())

        # The CA is saved first. If two runs create one concurrently, the second fails before it saves a certificate.
        if ca not in secrets:
            secrets.save(ca, directory, ca)
        for subject in due:
            secrets.save(subject, directory, ca)


def renew(api: Api, name: str, hosts: list[str], clients: list[str], now: datetime) -> None:
    """Bring all Secrets of a release up to date. Raises Rejected or ApiError."""
    secrets = Secrets(api, name, ["ca", "client-ca", "node", *clients])
    issue(secrets, "ca", {"node": hosts}, now)
    issue(secrets, "client-ca", {client: [] for client in clients}, now)


def main() -> None:
    """Renew the certificates that the JSON argument describes."""
    try:
        renew(Api(), **json.loads(sys.argv[1]), now=datetime.now(UTC))
    except (Rejected, ApiError) as error:
        sys.exit(f"The certificates are not up to date: {error}")
    print("All certificates are up to date.")


if __name__ == "__main__":
    main()
