"""An upload by the real rclone needs only the permission to add objects, and counts only if it has happened."""

import os
import threading
from collections.abc import Iterator
from datetime import UTC, datetime
from hashlib import md5
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

import pytest

from ostraka_cli.backup.rotation.locations import Remote
from ostraka_cli.backup.rotation.retention import Backup
from tests.e2e.harness import tool

pytestmark = pytest.mark.long

NEW = Backup.taken(datetime(2030, 1, 1, tzinfo=UTC), "00000000000000aa")
CONTENT = b"a backup"


class UploadOnlyBucket(BaseHTTPRequestHandler):
    """Imitates S3 for credentials that have only the permission PutObject, which includes multipart uploads."""

    protocol_version = "HTTP/1.1"
    objects: dict[str, bytes]
    parts: list[bytes]

    def do_PUT(self) -> None:
        path, query, body = self._request()
        assert self.headers["Content-MD5"], "the server could not verify the data"
        if "uploadId" in query:
            self.parts.append(body)
        else:
            self.objects[path] = body
        self._respond(200, etag=md5(body).hexdigest())

    def do_POST(self) -> None:
        path, query, _ = self._request()
        if "uploads" in query:
            self._respond(200, b"<InitiateMultipartUploadResult><UploadId>1</UploadId></InitiateMultipartUploadResult>")
            return

        self.objects[path] = b"".join(self.parts)
        digests = b"".join(md5(part).digest() for part in self.parts)
        etag = f"<ETag>{md5(digests).hexdigest()}-{len(self.parts)}</ETag>"
        self._respond(200, f"<CompleteMultipartUploadResult>{etag}</CompleteMultipartUploadResult>".encode())

    def do_GET(self) -> None:
        self._respond(403)

    do_HEAD = do_DELETE = do_GET

    def _request(self) -> tuple[str, dict[str, list[str]], bytes]:
        url = urlsplit(self.path)
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        return url.path, parse_qs(url.query, keep_blank_values=True), body

    def _respond(self, status: int, body: bytes = b"", etag: str = "") -> None:
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("ETag", f'"{etag}"')
        self.end_headers()
        self.wfile.write(body)


@pytest.fixture
def objects(monkeypatch: pytest.MonkeyPatch) -> Iterator[dict[str, bytes]]:
    """The objects of the remote `s3`."""
    bucket = type("Bucket", (UploadOnlyBucket,), {"objects": {}, "parts": []})
    monkeypatch.setenv("PATH", os.path.dirname(tool("rclone")), prepend=os.pathsep)
    monkeypatch.setenv("RCLONE_CONFIG", os.devnull)

    with ThreadingHTTPServer(("127.0.0.1", 0), bucket) as server:
        settings = {"TYPE": "s3", "PROVIDER": "Other", "ENDPOINT": f"http://127.0.0.1:{server.server_port}"}
        settings |= {"NO_CHECK_BUCKET": "true", "ACCESS_KEY_ID": "backups", "SECRET_ACCESS_KEY": "not-a-secret"}
        for name, value in settings.items():
            monkeypatch.setenv(f"RCLONE_CONFIG_S3_{name}", value)

        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield bucket.objects
        server.shutdown()


def upload(directory: Path) -> None:
    file = directory / "new.db"
    file.write_bytes(CONTENT)
    Remote("s3:backups/shop", directory, keep=None).add(file, NEW)


@pytest.mark.parametrize(
    "setting",
    [
        "RCLONE_DRY_RUN=false",
        "RCLONE_S3_UPLOAD_CUTOFF=1B",
        "RCLONE_LOG_FILE=/dev/null",
        "RCLONE_LOG_LEVEL=ERROR",
        "RCLONE_LOG_LEVEL=DEBUG",
        "RCLONE_PROGRESS=true",
        "RCLONE_QUIET=true",
        "RCLONE_USE_JSON_LOG=true",
        "RCLONE_VERBOSE=0",
    ],
)
def test_credentials_that_can_only_upload_suffice(objects, tmp_path: Path, monkeypatch, setting: str) -> None:
    monkeypatch.setenv(*setting.split("="))
    upload(tmp_path)
    assert objects == {f"/backups/shop/{NEW.name}": CONTENT}


@pytest.mark.parametrize("level", ["ERROR", "DEBUG"])
def test_a_dry_run_is_a_failed_upload(objects, tmp_path: Path, monkeypatch, capsys, level: str) -> None:
    monkeypatch.setenv("RCLONE_DRY_RUN", "true")
    monkeypatch.setenv("RCLONE_LOG_LEVEL", level)
    with pytest.raises(OSError, match="has not reported a copy"):
        upload(tmp_path)

    assert (objects, os.listdir(tmp_path)) == ({}, ["new.db"])
    assert "--dry-run is set" in capsys.readouterr().err
