"""`python -m tests.compatibility FOLDER` records there what this checkout offers to programs. See DESIGN.md."""

import sys
import tempfile
from pathlib import Path

from ostraka_server.base.config import Config
from tests.compatibility import (
    cluster_output,
    command_line,
    configuration,
    messages,
    metrics,
    modules,
    output,
    sdk,
    server_process,
)
from tests.compatibility.comparison import save
from tests.repo.sources import ROOT
from tests.server.node.exposed_metrics import exposed


def main(folder: Path) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    save(folder / "sdk.json", sdk.offered(sdk.public_names()))
    save(folder / "modules.json", modules.offered(modules.public_paths()))
    save(folder / "command_line.json", command_line.offered())
    save(folder / "output.json", output.offered())
    save(folder / "messages.json", messages.described(messages.compiled(ROOT / "proto")))
    save(folder / "configuration.json", configuration.described(Config.describe()))
    save(folder / "metrics.json", metrics.described(exposed()))
    with tempfile.TemporaryDirectory() as data:
        save(folder / "server_process.json", server_process.offered(Path(data)))
    with tempfile.TemporaryDirectory() as files:
        save(folder / "cluster_output.json", cluster_output.offered(Path(files)))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
