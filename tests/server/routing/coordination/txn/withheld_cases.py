"""The messages of a cross-shard transaction that scenarios withhold."""

CASES = {
    "stage": [("stage", b"z", False)],
    "stage reply": [("stage", b"z", True)],
    "commit": [("commit", b"a", False)],
    "commit reply": [("commit", b"a", True)],
    "commit reply and resolve": [("commit", b"a", True), ("resolve", b"z", False)],
    "abort": [("commit", b"a", False), ("abort", b"z", False)],
    "abort reply": [("commit", b"a", False), ("abort", b"z", True)],
    "resolve": [("resolve", b"z", False)],
    "resolve reply": [("resolve", b"z", True)],
    "outcome": [("resolve", b"z", False), ("outcome", b"a", False)],
    "outcome reply": [("resolve", b"z", False), ("outcome", b"a", True)],
    "forget": [("forget", b"a", False)],
    "forget reply": [("forget", b"a", True)],
}
"""The messages to withhold: their kind, a key of the shard, and whether it is the replies."""
