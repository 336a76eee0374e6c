"""What a Ray node has kept for a run's driver is still found, and reaches the driver's folder."""

import shutil
from pathlib import Path

from actors.participant.storage.node_folders import private_copies
from checkpoint.config import CheckpointConfig
from orchestrator.run.mirror.copying import LaunchCopies, find_sources
from tests.integration.nodes import Node
from tests.system.runs import good


def test_a_nodes_checkpoint_reaches_the_drivers_folder(tmp_path):
    node = Node(shutil.copytree(Path(__file__).with_name("node_copies"), tmp_path / "node"))
    with node.at_home():
        assert [(one.name, one.origin) for one in private_copies()] == [("first.1", "/data/tessera/models/abc")]
    LaunchCopies(find_sources([], [node]), str(tmp_path / "model"), lambda size: None).bring(CheckpointConfig())
    assert list(good(tmp_path / "model")) == ["t0000-c0000000010"]
