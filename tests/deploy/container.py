"""Emulates a container engine: runs a process with its own files, environment, user and capabilities.

The image's files are overlaid on those of this machine, which stands in for the base image. /tmp is empty.
"""

import shlex
import subprocess
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from tests.deploy.hosts import Host
from tests.e2e.member import KILL_WITH_PARENT
from tests.processes import in_background

SECONDS_MAX: Final = 300


@dataclass(frozen=True, slots=True)
class Mount:
    """A local file or directory mounted at `target` in the container, or an empty tmpfs if `source` is None."""

    target: str
    source: Path | None = None
    writable: bool = True


@dataclass(frozen=True, slots=True)
class Container:
    """The settings with which the processes of a container are started."""

    layer: Path
    environment: Mapping[str, str]
    user: str = "0:0"
    mounts: Sequence[Mount] = ()
    host: Host | None = None
    """The host whose network the container uses, or None for this machine's network."""
    builds: bool = False
    """If true, writes persist in the layer and root keeps its capabilities. Otherwise only mounts are writable."""

    def command(self, *argv: str) -> list[str]:
        """Return a command that runs `argv` in the container without changing the process ID."""
        mounted = ["unshare", "--mount", "--propagation", "private", "--", "sh", "-euc", self._files(), "sh"]
        variables = ["env", "-i", *(f"{name}={value}" for name, value in self.environment.items())]
        # --pdeathsig is set again because the kernel clears it when the user changes.
        limits = ["setpriv", "--pdeathsig", "KILL"]
        if not self.builds:
            uid, gid = self.user.split(":")
            limits += [f"--reuid={uid}", f"--regid={gid}", "--clear-groups", "--no-new-privs"]
            limits += ["--inh-caps=-all", "--bounding-set=-all"]
        return [*KILL_WITH_PARENT, *(self.host.enter if self.host else ()), *mounted, *variables, *limits, "--", *argv]

    def run(self, *argv: str) -> subprocess.CompletedProcess[str]:
        """Run a command to completion, and return its exit code and output."""
        return subprocess.run(
            self.command(*argv), stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=SECONDS_MAX
        )

    def output(self, *argv: str) -> str:
        """Run a command and return its standard output. Raises AssertionError with all of its output if it fails."""
        result = self.run(*argv)
        assert result.returncode == 0, f"{argv} exited with {result.returncode}:\n{result.stdout}{result.stderr}"
        return result.stdout

    @contextmanager
    def running(self, *argv: str) -> Iterator[subprocess.Popen[bytes]]:
        """Start a process, and kill it when the block ends.

        Its log is added as a note to any exception in the block.
        """
        with (
            tempfile.TemporaryDirectory() as logs,
            in_background(self.command(*argv), Path(logs, f"{Path(argv[0]).name}.log")) as process,
        ):
            yield process

    def _files(self) -> str:
        """Return a script that mounts the container's files under /mnt/root and runs its arguments there."""
        upper = shlex.quote(str(self.layer)) if self.builds else "/mnt/upper"
        lines = [
            "mount -t tmpfs tmpfs /mnt",
            "mkdir /mnt/root /mnt/upper",
            f"upper={upper}",
            'mkdir -p "$upper.work"',  # The work directory must be on the same file system.
            'mount -t overlay overlay -o "lowerdir=/,upperdir=$upper,workdir=$upper.work" /mnt/root',
            "mount --rbind /proc /mnt/root/proc; mount --rbind /dev /mnt/root/dev",
        ]
        mounts = [Mount("/tmp", writable=self.builds)]
        if not self.builds:
            for path in _added(self.layer):
                if (self.layer / path).is_symlink():  # A mount would follow the link outside the container.
                    lines.append(shlex.join(["cp", "--no-dereference", str(self.layer / path), f"/mnt/root/{path}"]))
                else:
                    mounts.append(Mount(f"/{path}", self.layer / path, writable=False))
        if self.host:
            mounts.append(Mount("/etc/hosts", self.host.names_file, writable=False))
        for mount in (*mounts, *self.mounts):
            lines += _mounted(mount)
        if not self.builds:
            lines.append("mount -o remount,ro /mnt/root")
        return "\n".join([*lines, 'exec chroot /mnt/root "$@"'])


def _added(layer: Path, below: Path = Path()) -> Iterator[Path]:
    """Yield the paths that a layer adds to this machine's files. The kernel rejects nested overlay layers."""
    for path in sorted((layer / below).iterdir()):
        inside = path.relative_to(layer)
        if path.is_dir() and not path.is_symlink() and (Path("/") / inside).is_dir():
            yield from _added(layer, inside)
        else:
            yield inside


def _mounted(mount: Mount) -> list[str]:
    target = shlex.quote(f"/mnt/root{mount.target}")
    if mount.source is None:
        mode = "rw" if mount.writable else "ro"
        return [f"mkdir -p {target}", f"mount -t tmpfs -o {mode},mode=1777 tmpfs {target}"]
    source = shlex.quote(str(mount.source))
    place = f"mkdir -p {target}"
    if mount.source.is_file():
        place = f"mkdir -p {shlex.quote(str(Path(f'/mnt/root{mount.target}').parent))}; touch {target}"
    read_only = [] if mount.writable else [f"mount -o remount,bind,ro {target}"]
    return [place, f"mount --bind {source} {target}", *read_only]
