"""A participant of the last release trains with one of this tree."""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from actors.interface.errors import OWN_PACKAGES
from tests.ports import free_ports
from tests.system.conftest import HANGS_S, ROOT, SMALL, STARTUP

pytestmark = pytest.mark.system

RELEASE = "96966a0e"
"""Version 0.11.0."""
WITHOUT_STREAMS = "56a6b8b9"
"""Version 0.10.0, the last whose links have no parallel streams."""
STEPS = 4
# Activations of a mebibyte, for which participants take streams if both have them.
LARGE = ["model.hidden_size=256", "model.num_layers=2", "train.microbatch_size=64", "train.seq_len=16"]
SETTINGS = [*SMALL, *LARGE, "layout.stages=2", "layout.replicas=1", f"train.steps={STEPS}", "run_id=mixed"]
CLUSTER = """
import sys
from orchestrator.run.local.local_cluster import LocalCluster
cluster = LocalCluster(dashboard=False, object_store_mb=128)
try:
    print(cluster.address, flush=True)
    sys.stdin.read()
finally:
    cluster.close()
"""


@contextlib.contextmanager
def python(tree: Path, *arguments: str, errors: int | None = subprocess.STDOUT) -> Iterator[subprocess.Popen[str]]:
    """Run Python with the sources of a tree. Its standard input ends with the with block."""
    environment = {**os.environ, "PYTHONPATH": f"{STARTUP}{os.pathsep}{tree}"}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": errors}
    with subprocess.Popen([sys.executable, *arguments], cwd=tree, env=environment, text=True, **pipes) as process:
        yield process


def checked_out(release: str, folder: Path) -> Path:
    command = ["git", "archive", release, *OWN_PACKAGES, "cluster_configs"]
    archive = subprocess.run(command, cwd=ROOT, capture_output=True, check=False)
    if archive.returncode:
        pytest.skip("this checkout lacks the history of the repository")
    folder.mkdir()
    subprocess.run(["tar", "x", "-C", folder], input=archive.stdout, check=True)
    return folder


@pytest.mark.parametrize("release", [RELEASE, pytest.param(WITHOUT_STREAMS, marks=pytest.mark.large)])
def test_a_participant_of_the_last_release_trains_with_a_new_one(release: str, tmp_path: Path, no_forks: None) -> None:
    trees = (ROOT, checked_out(release, tmp_path / "release"))
    invitation = tmp_path / "invitation"
    with contextlib.ExitStack() as stack:
        # Each site has a Ray cluster of its own, whose workers import the site's sources.
        clusters = [stack.enter_context(python(tree, "-c", CLUSTER, errors=None)) for tree in trees]
        addresses = [f"--address=127.0.0.1:{port}" for port in free_ports(2)]
        with python(
            trees[1], "-m", "orchestrator", "invite", "--out", str(invitation), *addresses, *SETTINGS
        ) as invite:
            output, _ = invite.communicate(timeout=HANGS_S)
        assert invite.returncode == 0, output
        names = [member["name"] for member in json.loads((invitation / "roster.json").read_text())["members"]]
        sites = []
        for tree, cluster, name in zip(trees, clusters, names, strict=True):
            address = cluster.stdout.readline().strip()
            assert address.startswith("127.0.0.1:"), "without an address, `train` would look for any cluster"
            own = [f"ray.address={address}", f"mesh.participants=[{name}]", f"telemetry.output={tmp_path / name}"]
            own.append(f"checkpoint.url={tmp_path / 'store'}")
            site = python(tree, "-m", "orchestrator", "train", *SETTINGS, *own, f"mesh.invitation_dir={invitation}")
            sites.append(stack.enter_context(site))
            stack.callback(sites[-1].kill)
        outputs = [site.communicate(timeout=HANGS_S)[0] for site in sites]
        assert [site.returncode for site in sites] == [0, 0], outputs

    new, old = (json.loads((tmp_path / name / "mixed" / "report.json").read_text()) for name in names)
    assert len(new["steps"]) == STEPS
    assert [step["loss"] for step in new["steps"]] == [step["loss"] for step in old["steps"]]
    refusals = [event["data"] for event in (*new["events"], *old["events"]) if event["kind"] == "refused"]
    for refusal in refusals:
        # A dial may be given up, or come after its participant has left. An offer or a stream would be another refusal.
        assert refusal["reason"] in ("tls-handshake", "not-a-member"), refusal
        assert "does not speak TLS" not in refusal["detail"]
