"""The fault classes of all tiers. `number` is the class's number in DESIGN.md, which related classes share."""

from enum import StrEnum


class Fault(StrEnum):
    """A fault class. The trace counts it under its name only when an injection has an effect."""

    number: str

    def __new__(cls, name: str, number: str = "") -> Fault:  # The lookup `Fault("loss")` passes no number.
        fault = str.__new__(cls, name)
        fault._value_ = name
        fault.number = number
        return fault

    LOSS = "loss", "F1"
    FLICKER = "flicker", "F1"
    WITHHELD = "withheld-message", "F1"
    DELAY = "delay", "F2"
    REORDER = "reorder", "F3"
    DUPLICATE = "duplicate", "F4"
    REPLAY = "replay", "F4"
    PARTITION = "partition", "F5"
    REPLACED_LEADER = "replaced-leader", "F5"
    ASYMMETRIC = "asymmetric-partition", "F6"
    RING = "ring-partition", "F7"
    RESET = "connection-reset", "F7"
    CLOG = "clog", "F8"
    BANDWIDTH = "bandwidth", "F8"
    CRASH = "crash", "F9"
    SILENT_CRASH = "silent-crash", "F9"
    CRASH_ALL = "crash-of-all", "F10"
    CRASH_AT_BOUNDARY = "crash-at-boundary", "F11"
    PAUSE = "pause", "F12"
    SLOW_NODE = "slow-node", "F13"
    POWER_LOSS = "power-loss", "F14"
    TORN_WRITE = "torn-write", "F15"
    DECAY = "decay", "F16"
    STORE_DECAY = "store-decay", "F16"
    STRAY_WRITE = "stray-write", "F17"
    TRUNCATION = "truncation", "F18"
    IO_ERROR = "io-error", "F19"
    DISK_FULL = "disk-full", "F20"
    SLOW_SYNC = "slow-sync", "F21"
    WIPED_DISK = "wiped-disk", "F22"
    STALE_DISK = "stale-disk", "F23"
    JUMP = "clock-jump", "F24"
    DRIFT = "clock-drift", "F25"
    STROBE = "clock-strobe", "F26"
    SUSPEND = "suspend", "F27"
    MEMBERSHIP = "membership-change", "F28"
    MOVE = "replica-move", "F28"
    DRAIN = "drain", "F28"
    LEARNER = "learner", "F29"
    TRANSFER = "transfer", "F30"
    LOST_STORE = "lost-store", "F31"
    SLOW_COPY = "slow-copy", "F31"
    SHORT_LOG = "short-log", "F32"
    SPLIT = "split", "F33"
    OLDER_RELEASE = "older-release", "F34"
    CLIENT_CRASH = "client-crash", "F35"
    OVERLOAD = "overload", "F36"
    SLOW_READER = "slow-reader", "F36"
    MALFORMED = "malformed-bytes", "F38"
    TINY_LIMITS = "tiny-limits", "F39"
    SLUGGISH = "sluggish-processes", "F39"
    BARE_QUORUM = "few-hear", "F39"
