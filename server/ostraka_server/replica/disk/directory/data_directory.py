"""A node's data directory: its lock, its owner, and the recorded progress of cluster formation.

DESIGN.md lists its files. `identity.json` is readable JSON, and is replaced atomically.
"""

import fcntl
import json
import os
import threading
from contextlib import ExitStack, suppress
from hashlib import blake2b
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from ostraka._util import presence
from ostraka_server.base import file_system
from ostraka_server.replica.disk.advice import REPLACE_NODE
from ostraka_server.replica.disk.files_in_use import FilesInUse, Loss, WatchedFile
from ostraka_server.replica.disk.held_directory import HeldDirectory
from ostraka_server.rules.paxos.formation import Announcement, FormationStage, Identity

if TYPE_CHECKING:
    from random import Random

IDENTITY_FILE = "identity.json"
FIRST_FORMAT = 1
CHECKSUMS_FORMAT = 2
"""The same contents, in a directory that has had a store with page checksums. Release 0.11 rejects it."""
REPLICA_ID_BITS = 63

VOLUME_ENTRIES = frozenset((
    "lost+found", "aquota.user", "aquota.group", "quota.user", "quota.group",  # Linux file systems
    "System Volume Information", "$RECYCLE.BIN",  # Windows and SMB shares
    "@eaDir", "#recycle", "#snapshot", "~snapshot", "@Recycle", "@Recently-Snapshot",  # network storage
))  # fmt: skip
"""Entries that a new volume may contain, in addition to hidden ones such as .snapshot and .zfs."""

_OPENED_FOR_WRITING = ("LOCK", "log", "log/*.segment", "group-*.db", "group-*.db-wal", "group-*.db-shm")
"""The entries that a node changes in place. It replaces its JSON files instead."""

_NOT_IN_BACKUPS = f"A backup does not contain this file. Leave the directory unchanged, {REPLACE_NODE}"


class DirectoryRefused(Exception):
    """The node's own data proves that it must not run. The message names the directory, the reason and the remedy."""


class DirectoryInaccessible(Exception):
    """The data directory cannot be used now. That can change, for example when its volume is mounted."""


class _Contents(NamedTuple):
    """The fields of `identity.json`."""

    cluster: str
    node: str
    announcement: Announcement
    format: int = FIRST_FORMAT


class DataDirectory:
    """An open data directory, which is locked against other processes."""

    def __init__(self, path: Path, contents: _Contents, locks: ExitStack) -> None:
        self.path = path
        self.directory = HeldDirectory(path)
        self._contents = contents
        self._changing = threading.Lock()
        self._locks = locks

    @classmethod
    def open(cls, path: Path, *, cluster: str, node: str, groups: tuple[int, ...], random: Random) -> DataDirectory:
        """Open the directory, and initialize it if it is empty or missing. Raises DirectoryRefused."""
        try:
            return cls._open(path, cluster, node, groups, random)
        except OSError as error:  # A volume that has failed still passes the check of the permissions.
            raise _inaccessible(path, error) from error

    @classmethod
    def _open(cls, path: Path, cluster: str, node: str, groups: tuple[int, ...], random: Random) -> DataDirectory:
        _check_access(path)
        _create_directory(path)
        locks = ExitStack()
        try:
            _acquire_locks(path, locks)
            if (recorded := _recorded(path, cluster, node)) is not None:
                return cls(path, recorded, locks)
            replicas = tuple((group, 1 + random.getrandbits(REPLICA_ID_BITS)) for group in groups)
            announcement = Announcement(Identity(node, replicas), FormationStage.FORMATTED)
            directory = cls(path, _Contents(cluster, node, announcement), locks)
            directory.record(announcement)
        except BaseException:
            locks.close()
            raise
        return directory

    @property
    def announcement(self) -> Announcement:
        """The most recently recorded step of cluster formation."""
        return self._contents.announcement

    def record(self, announcement: Announcement) -> None:
        """Durably record a step of cluster formation."""
        with self._changing:
            self._write(self._contents._replace(announcement=announcement))

    def record_page_checksums(self) -> None:
        """Durably record that a store has page checksums, so that no earlier release opens it. Raises OSError."""
        if self._contents.format == CHECKSUMS_FORMAT:
            return
        with self._changing:  # Any thread may open a store.
            self._write(self._contents._replace(format=CHECKSUMS_FORMAT))

    def _write(self, contents: _Contents) -> None:
        fields = {"format": contents.format, "cluster": contents.cluster, "node": contents.node}
        fields |= _to_json(contents.announcement)
        fields["checksum"] = _checksum(fields)
        self.directory.write_atomically(IDENTITY_FILE, json.dumps(fields, indent=2))
        self._contents = contents

    def watch(self, in_use: FilesInUse) -> None:
        """Add `identity.json` to the files in use, because no start can use the other files without it."""
        _WatchedIdentity(in_use, self.path / IDENTITY_FILE, self._contents.cluster, self.announcement.identity)

    def close(self) -> None:
        """Release the lock on the directory."""
        self._locks.close()


class _WatchedIdentity(WatchedFile):
    """The file `identity.json`. It is judged by its contents, so any copy of it is as good as the original."""

    def __init__(self, files: FilesInUse, path: Path, cluster: str, identity: Identity) -> None:
        self._cluster = cluster
        self._identity = identity
        super().__init__(files, path, path.stat())

    def _find_loss(self, status: os.stat_result) -> Loss | None:
        try:
            found = _load(self.path)
        except DirectoryRefused:
            return Loss.OVERWRITTEN
        if (found.cluster, found.node) != (self._cluster, self._identity.node):
            return Loss.OVERWRITTEN
        return None if found.announcement.identity == self._identity else Loss.REPLACED


def inspect(path: Path, *, cluster: str, node: str) -> Announcement | None:
    """Check the directory as `DataDirectory.open` does, without changing or locking it. A node may be using it.

    Returns None if the directory would be initialized. Raises DirectoryRefused or DirectoryInaccessible.
    """
    try:
        _check_access(path)
        recorded = _recorded(path, cluster, node) if presence.exists(path) else None
    except OSError as error:
        raise _inaccessible(path, error) from error
    return None if recorded is None else recorded.announcement


def _recorded(path: Path, cluster: str, node: str) -> _Contents | None:
    """Return what the directory has recorded for this node, or None if it is to be initialized."""
    if not presence.exists(path / IDENTITY_FILE):
        _reject_leftovers(path)
        return None

    found = _load(path / IDENTITY_FILE)
    if (found.cluster, found.node) == (cluster, node):
        return found
    # A node that has never belonged to a cluster has promised nothing, so its names can be corrected.
    has_data = any(path.glob("log/*.segment")) or any(path.glob("group-*"))
    if found.announcement.stage is FormationStage.FORMATTED and not has_data:
        return None
    raise DirectoryRefused(
        f"{path} belongs to node {found.node!r} of cluster {found.cluster!r}, not to node {node!r} of cluster "
        f"{cluster!r}: correct the data_dir, node or cluster setting"
    )


def _inaccessible(path: Path, error: OSError) -> DirectoryInaccessible:
    return DirectoryInaccessible(
        f"cannot use {error.filename or path} ({error.strerror}): check the volume, its permissions and the kernel log"
    )


def _check_access(path: Path) -> None:
    """Raise DirectoryInaccessible unless this process can create the directory, or use the node's files in it."""
    path = path.absolute()
    # An ancestor that cannot be searched hides those below it, and is reported next.
    existing = next(ancestor for ancestor in (path, *path.parents) if os.path.lexists(ancestor))
    if not presence.is_dir(existing):
        raise DirectoryInaccessible(f"{existing} is not a directory: correct the data_dir setting")

    if existing != path:
        if _is_denied(existing):
            # The parent may be a directory such as /var/lib, whose owner must not change.
            remedy = _remedy(existing, "create it as root, and make the node's user its owner")
            raise DirectoryInaccessible(f"this user cannot create {path}: {remedy}")
        return

    # The chain is lazy, so each directory is checked before it is listed.
    for entry in chain([path], chain.from_iterable(map(path.glob, _OPENED_FOR_WRITING))):
        if _is_denied(entry):
            remedy = _remedy(entry, "run the node as its owner, or change the owner")
            raise DirectoryInaccessible(f"this user cannot read and write {entry}: {remedy}")
    if _is_denied(path / IDENTITY_FILE, os.R_OK):
        raise DirectoryInaccessible(f"this user cannot read {path / IDENTITY_FILE}: change its owner")


def _is_denied(path: Path, needed: int = os.R_OK | os.W_OK) -> bool:
    if presence.is_dir(path):
        needed |= os.X_OK
    # A running node may have deleted the file meanwhile.
    return not os.access(path, needed, effective_ids=True) and presence.exists(path)


def _remedy(denied: Path, permission_remedy: str) -> str:
    """Return the remedy for a path that cannot be written. No permission helps on a read-only file system."""
    if not os.statvfs(denied).f_flag & os.ST_RDONLY:
        return permission_remedy
    return (
        f"{denied} is mounted read-only, or is protected by the node's systemd unit or container. Mount it writable, "
        "or set data_dir to another path"
    )


def cluster_id(members: tuple[Identity, ...]) -> int:
    """Derive the 63-bit cluster id from the initial members' replica ids. All members compute the same unique id."""
    identities = sorted((member.node, member.replicas) for member in members)
    digest = blake2b(repr(identities).encode(), digest_size=8).digest()
    return int.from_bytes(digest, "big") >> 1


def _create_directory(path: Path) -> None:
    """Create the directory if it is missing, and sync its parents so that a crash cannot lose it with its contents."""
    absent = [directory for directory in (path, *path.parents) if not presence.exists(directory)]
    path.mkdir(mode=0o700, parents=True, exist_ok=True)
    for directory in absent:
        file_system.sync_directory(directory.parent)


def _acquire_locks(path: Path, locks: ExitStack) -> None:
    """Lock the directory and its file LOCK until `locks` is closed. Raises DirectoryInaccessible."""

    def lock(locked: Path, flags: int) -> None:
        descriptor = os.open(locked, flags, 0o600)
        locks.callback(os.close, descriptor)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            raise DirectoryInaccessible(
                f"{path} is in use by another process: stop that node, or give this node a different data_dir"
            ) from error

    # The file can be deleted while it is locked. It is still needed, because NFS cannot lock a directory.
    with suppress(OSError):
        lock(path, os.O_RDONLY | os.O_DIRECTORY)
    lock(path / "LOCK", os.O_RDWR | os.O_CREAT)


def _reject_leftovers(path: Path) -> None:
    """Raise DirectoryInaccessible unless a directory without identity.json is safe to initialize."""
    others = sorted(set(_non_volume_entries(path)) - {"LOCK", f"{IDENTITY_FILE}.new"})
    if "log" in others and _is_empty_volume(path / "log"):
        others.remove("log")
    if others:
        raise DirectoryInaccessible(
            f"{path} contains {', '.join(others[:3])} but no identity.json, so it is either damaged or not a node's "
            f"data directory. Set data_dir to an empty directory. If this node has lost the file, {REPLACE_NODE}"
        )


def _is_empty_volume(path: Path) -> bool:
    """Return whether `path` is a new volume: an empty mount point, or a directory with only a volume's own entries.

    A plain empty directory does not count, because it may be what remains of a node.
    """
    if not presence.is_dir(path) or _non_volume_entries(path):
        return False
    return file_system.is_mount_point(path) or bool(os.listdir(path))


def _non_volume_entries(path: Path) -> list[str]:
    """List a directory without the entries that come with a volume. A node never creates hidden files."""
    return [name for name in os.listdir(path) if name not in VOLUME_ENTRIES and not name.startswith(".")]


def _load(file: Path) -> _Contents:
    try:
        content = json.loads(file.read_text(encoding="utf-8"))
        checksum = content.pop("checksum")
        format_number = content["format"]
    except (ValueError, KeyError, AttributeError, TypeError, RecursionError) as error:
        raise DirectoryRefused(f"{file} is damaged ({error}). {_NOT_IN_BACKUPS}") from error
    if format_number not in (FIRST_FORMAT, CHECKSUMS_FORMAT):
        raise DirectoryRefused(
            f"{file} has format {format_number}, but this release of Ostraka reads only formats {FIRST_FORMAT} and "
            f"{CHECKSUMS_FORMAT}: install the release that wrote it"
        )
    if checksum != _checksum(content):
        raise DirectoryRefused(f"{file} is damaged (its checksum does not match). {_NOT_IN_BACKUPS}")
    return _Contents(content["cluster"], content["node"], _from_json(content), format_number)


def _checksum(content: dict[str, Any]) -> str:
    return blake2b(json.dumps(content, sort_keys=True).encode(), digest_size=16).hexdigest()


def _identity_to_json(identity: Identity) -> dict[str, Any]:
    return {"node": identity.node, "replicas": {str(group): format(id_, "016x") for group, id_ in identity.replicas}}


def _to_json(announcement: Announcement) -> dict[str, Any]:
    return {
        "identity": _identity_to_json(announcement.identity),
        "stage": announcement.stage.name,
        "members": [_identity_to_json(member) for member in announcement.members],
        **({"charter": announcement.bootstrap_policy.hex()} if announcement.bootstrap_policy else {}),
    }


def _identity_from_json(content: dict[str, Any]) -> Identity:
    replicas = sorted((int(group), int(id_, 16)) for group, id_ in content["replicas"].items())
    return Identity(content["node"], tuple(replicas))


def _from_json(content: dict[str, Any]) -> Announcement:
    return Announcement(
        _identity_from_json(content["identity"]),
        FormationStage[content["stage"]],
        tuple(_identity_from_json(member) for member in content["members"]),
        bytes.fromhex(content.get("charter", "")),
    )
