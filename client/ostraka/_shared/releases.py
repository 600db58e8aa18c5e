"""Maps feature levels to the version numbers by which users know the releases."""

from __future__ import annotations

from typing import Final

FIRST_LEVEL: Final = 4
"""The feature level of release 0.1, whose nodes report no level."""

RELEASES: Final = {
    FIRST_LEVEL: "0.1",
    9: "0.2",
    10: "0.3",
    11: "0.4",
    12: "0.5",
    13: "0.6",
    14: "0.7",
    15: "0.8",
    16: "0.9",
}
"""The release that introduced each feature level."""

_UNNUMBERED: Final = "0.1.0"
"""The package version that releases 0.1, 0.2 and 0.3 all report."""


def release_of_level(level: int) -> str:
    """Return a phrase such as "release 0.3". A later release, whose number is unknown here, is named by its level."""
    return f"release {RELEASES[level]}" if level in RELEASES else f"the release of feature level {level}"


def release_of_node(version: str, level: int) -> str:
    """Return the version of a node's release, given the package version and the feature level that the node reports."""
    return RELEASES.get(level or FIRST_LEVEL, version) if version == _UNNUMBERED else version
