"""The progress of a change of nodes, as a fraction, as text, and as occasional lines in a log."""

from unittest.mock import Mock

import pytest

from ostraka.v1.cluster_pb2 import ChangeResponse, Node, NodesResponse, ShardMove
from ostraka_cli.common.output.nodes import completed_fraction, move_lines, progress_line
from ostraka_cli.common.output.progress import status_display

MOVES = [ShardMove(shard=shard, from_nodes=["n3"], to_nodes=["n4"]) for shard in range(4)]


def test_groups_that_change_alike_share_a_line() -> None:
    others = [ShardMove(shard=7, to_nodes=["n2", "n3"]), ShardMove(shard=8, from_nodes=["n5"])]
    assert move_lines(MOVES + others) == [
        "shards 1-3 and the system group: n3 -> n4",
        "shard 7: +n2,n3",
        "shard 8: -n5",
    ]


def test_progress_shows_the_copy_then_the_moves_then_the_removal() -> None:
    change = ChangeResponse(joining=[4], leaving=[3], moves=MOVES)
    report = NodesResponse(groups=4, moves=MOVES, nodes=[Node(node="n3", id=3, state=Node.LEAVING)])
    new = report.nodes.add(node="n4", id=4, state=Node.ACTIVE)

    def progress(*, is_stalled: bool) -> tuple[float, str]:
        return completed_fraction(change, report), progress_line(change, report, is_stalled=is_stalled)

    assert progress(is_stalled=True) == (0, "n4 is unreachable; 0 of 4 moves done")
    new.copies, report.moves[3].waits_for = 1, "an election"
    del report.moves[:2]
    assert progress(is_stalled=False) == (0.5, "2 of 4 moves done")
    assert progress(is_stalled=True)[1] == "2 of 4 moves done; waiting in shard 3: an election"
    report.moves[0].MergeFrom(ShardMove(running=True, copied_bytes=1 << 20, total_bytes=2 << 20))
    assert progress(is_stalled=False) == (pytest.approx(0.6125), "shard 2: n3 -> n4, 1.0 of 2.0 MiB; 2 of 4 moves done")
    del report.moves[:]
    assert progress(is_stalled=False) == (1.0, "waiting for every group to confirm the removal of n3")


def test_a_log_gets_few_lines_and_fewer_while_nothing_changes(capsys: pytest.CaptureFixture[str]) -> None:
    clock = Mock(now=Mock(return_value=0))
    with status_display(clock) as show:
        for second in range(100):
            clock.now.return_value = second
            show(min(second, 10) / 100, "copying")
    assert capsys.readouterr().err.splitlines() == [f"{percent:3} %  copying" for percent in (2, 7, 10, 10)]
