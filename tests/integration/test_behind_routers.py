"""A run in which nobody can connect to two of three participants: they connect through their routers.

All are processes of this machine, without Ray. The two listen at ports that nobody knows.
"""

from __future__ import annotations

import json
import os
import shlex
import subprocess
from pathlib import Path

import pytest

from benchmarks.testbed.netlab.lab import inside
from orchestrator.cli.main import main
from tests.docs.pages import ROOT
from tests.ports import free_ports

pytestmark = pytest.mark.connected

STEPS = 4
RUN = [
    "run_id=behind-routers",
    "layout.stages=3",
    "layout.replicas=1",
    "layout.max_model_share=0.6",
    f"train.steps={STEPS}",
    "data.source=corpus.txt",
]


def invite(addresses: list[str]) -> list[dict[str, str]]:
    """Make the invitations of a run here; return the members."""
    Path("corpus.txt").write_text("some text of a small corpus\n" * 500)
    places = [argument for address in addresses for argument in ("--address", address)]
    assert main(["invite", "--out=invitation", *places, *RUN]) == 0
    members: list[dict[str, str]] = json.loads(Path("invitation/roster.json").read_text())["members"]
    return members


def train(members: list[dict[str, str]], behind: dict[str, str]) -> None:
    """Train, and check what all participants have seen.

    Args:
        members: of the invitation.
        behind: name -> where it listens, of those that nobody can connect to.
    """
    processes = []
    for member in members:
        here = ["mesh.invitation_dir=invitation", f"mesh.participants=[{member['name']}]"]
        if listen := behind.get(member["name"]):
            here += [f"mesh.listen={listen}", "mesh.advertise=none"]
        command = shlex.join(["tessera", "train", *RUN, *here])
        argument = json.dumps({"command": command, "forwarded": []})
        processes.append(
            subprocess.Popen(
                inside(None, "-m", "tests.netlab.participant", argument),
                env={**os.environ, "PYTHONPATH": str(ROOT)},
                stdout=subprocess.PIPE,
                text=True,
            )
        )
    try:
        outputs = [json.loads(process.communicate(timeout=360)[0]) for process in processes]
    finally:
        for process in processes:
            process.kill()
            process.wait()
    expected = {member["name"]: "" if member["name"] in behind else member["address"] for member in members}
    for member, output in zip(members, outputs, strict=True):
        assert output["steps"] == list(range(STEPS + 1))
        assert output["known"] == expected
        for other, state in output["links"].items():
            assert state == ("punched" if {member["name"], other} == set(behind) else "direct")


@pytest.mark.slow
def test_a_run_trains_with_one_participant_that_others_can_reach(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    *invited, first, second = free_ports(5)
    members = invite([f"127.0.0.1:{port}" for port in invited])  # activations pass between the first two
    train(members, {members[0]["name"]: f"127.0.0.1:{first}", members[1]["name"]: f"127.0.0.1:{second}"})
