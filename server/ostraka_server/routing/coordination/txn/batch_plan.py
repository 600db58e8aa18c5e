"""Divides a batch of cross-shard transactions into one part per shard, and merges the responses. It does no I/O.

Each transaction of the batch is a *member*, and its work in one shard is its *share*. `DESIGN.md` has the rules.
Repeated fields are copied with `[:]`, because iterating over a list is faster.
"""

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence

from ostraka.v1.exchange_pb2 import TxnsRequest, TxnsResponse
from ostraka.v1.kv_pb2 import TxnRequest, TxnResponse
from ostraka.v1.transaction_pb2 import CommitResponse, Others, Part, StageResponse
from ostraka_server.routing.coordination.scatter import Slice
from ostraka_server.routing.coordination.txn.plan import ANCHOR, clear_staged_revision
from ostraka_server.rules.commands.members import key_of, keys_if_member, remove_members, shares_of


class BatchPlan:
    """The parts of one attempt at a batch of cross-shard transactions."""

    def __init__(self, request: TxnsRequest, slices: Sequence[Slice], reserved: Collection[int]) -> None:
        """Divide the members among `slices`, which are the key ranges of the shards, starting with the anchor.

        The members in `reserved` are left out, because they must yield to a reservation in the anchor.
        """
        self.slices = slices
        self.reserved = reserved
        self.parts: defaultdict[int, Part] = defaultdict(Part)
        """The members' shares, by the shard's index in key order. Every member has a share in the anchor."""
        self._boundaries = [keys.start for keys in slices[1:]]

        for member, transaction in enumerate(request.txns[:]):
            keys = keys_if_member(transaction)
            # A response reports the revision of the member's own anchor, so that must be the anchor of the batch.
            if keys and bisect_right(self._boundaries, min(keys)) == ANCHOR and member not in reserved:
                self._divide(member, transaction)

        self.participants = sorted(self.parts.keys() - {ANCHOR})
        """The indexes of the shards that must stage a part."""

    def _divide(self, member: int, transaction: TxnRequest) -> None:
        boundaries = self._boundaries
        shares = {ANCHOR: self._add_share(ANCHOR, member)}

        for compare in transaction.compares[:]:
            index = bisect_right(boundaries, compare.key)
            if index not in shares:
                shares[index] = self._add_share(index, member)
            shares[index].compares.append(compare)

        for operation in transaction.then[:]:
            index = bisect_right(boundaries, key_of(operation))
            if index not in shares:
                shares[index] = self._add_share(index, member)
            shares[index].then.append(operation)

        if transaction.HasField("reservation"):
            for share in shares.values():
                share.reservation = transaction.reservation

    def _add_share(self, index: int, member: int) -> TxnRequest:
        part = self.parts[index]
        part.members.append(member)
        share = part.operations.add().txn
        share.SetInParent()  # The anchor's share is empty if only `otherwise` has keys there.
        return share

    def record_stages(self, responses: Mapping[int, StageResponse], others: Others) -> None:
        """Record the participants' responses in `others`, and remove the unstaged members from the anchor's part.

        A member is unstaged if any of its shares is. A participant that is missing from `responses` has staged nothing.
        """
        unstaged: set[int] = set()
        others.parts.add(start=self.slices[ANCHOR].start, end=self.slices[ANCHOR].end)

        for index in self.participants:
            response = responses.get(index, StageResponse())
            unstaged_shares = dict(shares_of(self.parts[index]))
            for member, executed in _by_member(response).items():
                if executed.succeeded:
                    clear_staged_revision(unstaged_shares.pop(member).then[:], executed.responses[:])
            unstaged.update(unstaged_shares)

            keys = self.slices[index]
            others.parts.add(start=keys.start, end=keys.end, members=response.members, responses=response.responses)

        if unstaged:
            remove_members(self.parts[ANCHOR], lambda member, _: member in unstaged)


def committed_members(commit: CommitResponse) -> list[int]:
    """Return the indexes of the members that a commit has applied."""
    return [member for member, executed in _by_member(commit).items() if executed.succeeded]


def merge(request: TxnsRequest, commit: CommitResponse, whole: TxnsResponse) -> None:
    """Fill in the response to a batch from its commit, which an earlier attempt with other shards may have made."""
    others = commit.others.parts[1:]
    boundaries = [part.start for part in others]
    shares_by_shard = [_by_member(commit), *map(_by_member, others)]
    failed = {member for shares in shares_by_shard for member, share in shares.items() if not share.succeeded}

    whole.header.CopyFrom(commit.header)
    for member, transaction in enumerate(request.txns[:]):
        response = whole.responses.add()
        anchor_share = shares_by_shard[ANCHOR].get(member)
        if anchor_share is not None and anchor_share.succeeded:
            response.header.revision = anchor_share.header.revision
            response.succeeded = True

            # Each shard has responded to its own operations, in their order.
            next_operation = [0] * len(shares_by_shard)
            for operation in transaction.then[:]:
                index = bisect_right(boundaries, key_of(operation))
                response.responses.append(shares_by_shard[index][member].responses[next_operation[index]])
                next_operation[index] += 1
        elif member in failed and not transaction.otherwise:
            # A batch never executes `otherwise`, so a false compare is a complete result only if that is empty.
            response.header.revision = commit.header.revision
        else:
            whole.skipped.append(member)


def _by_member(part: StageResponse | CommitResponse | Others.Answered) -> dict[int, TxnResponse]:
    """Return the responses to the shares that a shard has executed."""
    return {member: response.txn for member, response in zip(part.members[:], part.responses[:], strict=False)}
