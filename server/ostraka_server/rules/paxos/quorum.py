"""Majority quorums. Agreement depends on the fact that any two majorities of the same members intersect."""


def majority(members: int) -> int:
    """Return the smallest quorum size at which any two quorums intersect: 2 of 3, 3 of 4, 3 of 5."""
    assert members > 0
    return members // 2 + 1
