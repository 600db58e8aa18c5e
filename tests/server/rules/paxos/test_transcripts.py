"""Compares each transcript with the actual behavior. `--rewrite` updates them; review the diff before committing."""

from pathlib import Path

import pytest

from tests.server.rules.paxos.script import Block, Script, parse, render

TRANSCRIPTS = sorted((Path(__file__).parent / "transcripts").glob("*.txt"))


@pytest.mark.scaled
@pytest.mark.parametrize("path", TRANSCRIPTS, ids=lambda path: path.stem)
def test_replicas_behave_as_in_the_transcript(path: Path, request: pytest.FixtureRequest) -> None:
    text = path.read_text()
    script = Script()
    ran = [Block(block.comments, block.command, script.run(block.command)) for block in parse(text)]
    if request.config.getoption("--rewrite"):
        path.write_text(render(ran))
    else:
        assert render(ran) == text
