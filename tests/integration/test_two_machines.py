"""Participants on machines of their own train together as docs/howto/several_clusters.md says, with its command lines.

A third machine takes part. The second one is behind a forwarded port, as in the guide.
"""

from __future__ import annotations

import json
import os
import shlex
import shutil
import subprocess
from pathlib import Path

import pytest

from benchmarks.testbed.netlab.lab import inside, lab, unavailable
from benchmarks.testbed.netlab.router import SiteConfig
from orchestrator.cli.main import main
from tests.docs.pages import ROOT, blocks, tessera_arguments, write_texts

pytestmark = pytest.mark.connected

WHY_NOT = unavailable()
STEPS = 2
MORE = ["layout.stages=3", f"train.steps={STEPS}"]
"""Settings besides those of the guide."""
ADDRESSES = {"203.0.113.5": "10.77.8.1", "198.51.100.7": "10.77.8.2"}
"""Of the guide -> of the test."""


class Guide:
    """The command lines of the guide."""

    def __init__(self) -> None:
        self._blocks = blocks(ROOT / "docs" / "howto" / "several_clusters.md")
        (self.config,) = (block for block in self._blocks if block.file)

    def lines(self, beginning: str) -> list[str]:
        """Return the command lines that begin so, with the addresses of the test."""
        found = [line for block in self._blocks for line in block.commands if line.startswith(beginning)]
        for theirs, ours in ADDRESSES.items():
            found = [line.replace(theirs, ours) for line in found]
        return found


@pytest.mark.slow
@pytest.mark.skipif(WHY_NOT is not None, reason=f"netlab: {WHY_NOT}")
def test_three_machines_train_together_with_the_addresses_of_their_invitation(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    guide = Guide()
    first = tmp_path / "a"
    first.mkdir()
    monkeypatch.chdir(first)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    write_texts(Path("texts"))
    Path(guide.config.file).write_text(guide.config.text)
    (invite,) = guide.lines("tessera invite ")
    assert main([*(tessera_arguments(invite) or []), "--address", "10.77.8.3:7000", *MORE]) == 0
    members = json.loads(Path("invitation/roster.json").read_text())["members"]
    names = [member["name"] for member in members]

    (pack,) = guide.lines("tar ")
    train, train_behind_router = guide.lines("tessera train --config run.yaml ")
    assert names[0] in train and names[1] in pack and names[1] in train_behind_router
    for name, folder in zip(names[1:], "bc", strict=True):
        subprocess.run(shlex.split(pack.replace(names[1], name)), check=True)
        shutil.copytree("texts", tmp_path / folder / "texts")
        subprocess.run(["tar", "-xzf", f"{name}.tar.gz", "-C", tmp_path / folder], check=True)

    tag = f"tsm{os.getpid() % 100000}"
    sites = [
        SiteConfig(name, f"{tag}-{name}", f"10.77.8.{index}", 1e4, 1e4, 1.0) for index, name in enumerate("abc", 1)
    ]
    commands = [(train, []), (train_behind_router, [7000, 7001]), (train.replace(names[0], names[2]), [])]
    with lab(*sites):
        machines = []
        for site, (command, forwarded) in zip(sites, commands, strict=True):
            argument = json.dumps({"command": shlex.join([*shlex.split(command), *MORE]), "forwarded": forwarded})
            machines.append(
                subprocess.Popen(
                    inside(site.namespace, "-m", "tests.netlab.participant", argument),
                    cwd=tmp_path / site.name,
                    env={**os.environ, "PYTHONPATH": str(ROOT)},
                    stdout=subprocess.PIPE,
                    text=True,
                )
            )
        try:
            outputs = [machine.communicate(timeout=360)[0] for machine in machines]
        finally:
            for machine in machines:
                machine.kill()
                machine.wait()
    expected = {member["name"]: member["address"] for member in members}
    for output in outputs:
        found = json.loads(output)
        assert found["steps"] == list(range(STEPS + 1))
        assert found["known"] == expected
