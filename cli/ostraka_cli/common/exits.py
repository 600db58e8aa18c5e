"""The exit codes of `ostraka`. They are stable, so scripts can rely on them."""

from enum import IntEnum

SIGNAL_BASE = 128
"""As in a shell, a command that signal N has ended exits with this number plus N."""


class Exit(IntEnum):
    """Exit codes. Code 1 always means "not found"; a crash of the command itself exits with 70."""

    OK = 0
    ABSENT = 1
    USAGE = 2
    UNAVAILABLE = 3
    REFUSED = 4
    UNKNOWN = 5
    NOT_INSTALLED = 6
    DEGRADED = 7
    CONDITION_FALSE = 8
    DIVERGED = 9
    VIOLATED = 10
    INCONCLUSIVE = 11
    FAULT = 70
    INTERRUPTED = 130
    BROKEN_PIPE = 141


MEANINGS = {
    Exit.OK: "success",
    Exit.ABSENT: "the key, lock, lease or job does not exist",
    Exit.USAGE: "invalid arguments or configuration, or a file cannot be read or written",
    Exit.UNAVAILABLE: "not applied: the cluster was unavailable or did not respond in time; retry",
    Exit.REFUSED: "not applied: the request was rejected, and retrying it will not help",
    Exit.UNKNOWN: "no response to a write: it may or may not have been applied; the message says so if it was",
    Exit.NOT_INSTALLED: "an optional dependency is missing; the message shows how to install it",
    Exit.DEGRADED: "`ostraka health`: the cluster is degraded; `ostraka backup rotate`: old backups were not deleted",
    Exit.CONDITION_FALSE: "not applied: the condition of a write, such as --if-absent or --min, was false",
    Exit.DIVERGED: "`ostraka check` or a backup found replicas that differ",
    Exit.VIOLATED: "`ostraka verify` found a violation of a guarantee",
    Exit.INCONCLUSIVE: "`ostraka verify` found no violation, but has too little evidence to pass",
    Exit.FAULT: "internal error in this command; please report the traceback",
    Exit.INTERRUPTED: "interrupted (Ctrl-C)",
    Exit.BROKEN_PIPE: "broken pipe: the program reading the output has exited",
}
