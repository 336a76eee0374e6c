"""Runs across several Ray clusters, and strangers that connect to a participant's port."""

from __future__ import annotations

import json
import math
import os
import signal
import socket
import ssl
import subprocess
import sys
from pathlib import Path

import pytest

from actors.participant.storage.state_dir import participants_folder
from actors.transport.security.identity import Identity, Owner
from actors.transport.security.tls import client_context
from checkpoint.catalog import newest_good
from checkpoint.storage.store import Store
from orchestrator.cli.main import main
from orchestrator.run.local.local_cluster import LocalCluster
from orchestrator.tickets.ticket import Ticket
from tests.ports import free_ports
from tests.system.conftest import HANGS_S, PACED, ROOT, SMALL, Cluster, committed, committed_steps, wait_for
from tests.system.fork_server import FORKED
from tests.system.test_ends import assert_all_gone, start_training

pytestmark = pytest.mark.system


def test_two_ray_clusters_train_one_model(cluster: Cluster, tmp_path: Path) -> None:
    """The participants know each other only from the invitation. The second site uses its devices in another way."""
    settings = [*SMALL, "layout.stages=2", "layout.replicas=1", "train.steps=5", "run_id=two-sites"]
    settings.append(f"checkpoint.url={tmp_path / 'store'}")
    addresses = [f"--address=127.0.0.1:{port}" for port in free_ports(2)]
    invitation = tmp_path / "invitation"
    invite = [sys.executable, "-m", "orchestrator", "invite", "--out", str(invitation), *addresses, *settings]
    subprocess.run(invite, cwd=ROOT, check=True, capture_output=True)
    members = json.loads((invitation / "roster.json").read_text())["members"]
    assert all(
        oct((invitation / member["name"] / "identity.key").stat().st_mode & 0o777) == "0o600" for member in members
    )

    other = LocalCluster(dashboard=False, object_store_mb=128)
    try:
        sites = []
        unlike = ["local.data_parallel=2", "local.zero_stage=3", "local.offload=disk"]
        for address, member, local in zip((cluster.address, other.address), members, ([], unlike), strict=True):
            process = cluster.start(
                "train",
                *settings,
                *local,
                f"ray.address={address}",
                f"mesh.invitation_dir={invitation}",
                f"mesh.participants=[{member['name']}]",
                f"telemetry.output={tmp_path / member['name']}",
                run_id="two-sites",
            )
            sites.append(process)
        outputs = [process.communicate(timeout=HANGS_S)[0] for process in sites]
        assert [process.returncode for process in sites] == [0, 0], outputs
    finally:
        other.close()
    reports = [json.loads((tmp_path / m["name"] / "two-sites" / "report.json").read_text()) for m in members]
    losses = [[step["loss"] for step in report["steps"]] for report in reports]
    assert len(losses[0]) == 5
    assert losses[0] == losses[1]
    assert main(["export", str(tmp_path / "store"), str(tmp_path / "model")]) == 0
    assert newest_good(Store.open(str(tmp_path / "store")))[0].seal is not None


def status_command(cluster: Cluster, run_id: str, *options: str) -> list[str]:
    """Return the command line of `tessera status --json` with more options."""
    command = [*FORKED, "-m", "orchestrator", "status", run_id, "--address", cluster.address, "--json"]
    return [*command, *options]


def status(cluster: Cluster, run_id: str, *options: str) -> dict[str, object]:
    """Return the output of `tessera status --json`."""
    command = status_command(cluster, run_id, *options)
    done = subprocess.run(command, cwd=ROOT, check=True, capture_output=True, text=True)
    found: dict[str, object] = json.loads(done.stdout[done.stdout.index("{") :])
    return found


def send_plain(address: tuple[str, int], data: bytes) -> None:
    """Send bytes without TLS and wait until the other side closes the connection."""
    with socket.create_connection(address, timeout=10) as connection:
        connection.settimeout(HANGS_S)
        try:
            connection.sendall(data)
            while connection.recv(4096):
                pass
        except OSError:
            pass


def send_over_tls(address: tuple[str, int], context: ssl.SSLContext, data: bytes) -> None:
    """Send bytes over TLS and wait until the other side closes the connection."""
    try:
        with socket.create_connection(address, timeout=10) as plain, context.wrap_socket(plain) as connection:
            connection.settimeout(HANGS_S)
            connection.sendall(data)
            while connection.recv(4096):
                pass
    except OSError:
        pass


AUDIT = """
import json, sys, ray
ray.init(address=sys.argv[1], namespace="tessera", log_to_driver=False, logging_level="ERROR")
from ray.util import list_named_actors
names = [a["name"] for a in list_named_actors(all_namespaces=True) if f"/{sys.argv[2]}/" in a["name"]]
from tests.sharding.support.audit import constructed_elements
audit = lambda actor: {"held": actor._process._engine.inventory(), "constructed": constructed_elements()}
shards = [ray.get_actor(name) for name in names if name.count("/") == 4]
print(json.dumps({"shards": ray.get([shard.__ray_call__.remote(audit) for shard in shards], timeout=120)}))
"""


def assert_own_stage_only(cluster: Cluster, run_id: str) -> None:
    """Check which parameters the shard processes have ever created."""
    command = [*FORKED, "-c", AUDIT, cluster.address, run_id]
    done = subprocess.run(command, cwd=ROOT, check=False, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    shards = json.loads(done.stdout[done.stdout.index("{") :])["shards"]
    assert len(shards) == 2
    held: list[str] = []
    for shard in shards:
        assert shard["constructed"] == sum(math.prod(shape) for shape in shard["held"].values())
        held += shard["held"]
    assert len(held) == len(set(held)), "no parameter is held by two stages"
    assert {name.split(".")[1] for name in held if name.startswith("layers.")} == {"0", "1", "2", "3"}


def test_strangers_are_refused_and_no_process_holds_another_stage_until_sigterm_ends_all(
    cluster: Cluster, tmp_path: Path
) -> None:
    process, meshes, shards = start_training(cluster, "hostile")
    assert_own_stage_only(cluster, "hostile")
    before = status(cluster, "hostile")
    assert before["phase"] == "training"
    observer = next(p for p in before["participants"] if p["name"] == before["observer"])  # type: ignore[attr-defined, index]
    host, port = observer["address"].rsplit(":", 1)
    address = (host, int(port))
    send_plain(address, os.urandom(4096))
    send_plain(address, b"")
    send_plain(address, b"\x16\x03\x01\xff\xff" + bytes(70000))
    owner = Owner.create(tmp_path / "other-owner")
    stranger = Identity.load_or_create(tmp_path / "stranger")
    stranger.install(owner.issue(stranger.public_key, "stranger", "hostile"), owner.ca_pem)
    context = client_context(stranger)
    context.verify_mode = ssl.CERT_NONE
    send_over_tls(address, context, os.urandom(1000))
    names = sorted(p["name"] for p in before["participants"])  # type: ignore[attr-defined]

    def agreed() -> bool:
        found = [status(cluster, "hostile", "--via", name) for name in names]
        assert [one["observer"] for one in found] == names
        return len({one["view"] for one in found}) == 1

    wait_for(agreed, "all participants to report the same view", of=process)  # changes may spread between two requests
    unknown = subprocess.run(
        status_command(cluster, "hostile", "--via", "zoe"), cwd=ROOT, check=False, capture_output=True, text=True
    )
    assert unknown.returncode == 2
    message = f"Run hostile has no participant 'zoe'. Participants here: {', '.join(names)}."
    assert message in unknown.stdout + unknown.stderr
    watch = subprocess.Popen(status_command(cluster, "hostile", "--watch"), cwd=ROOT, stdout=subprocess.PIPE, text=True)
    cluster.started.append(watch)
    assert watch.stdout is not None
    lines = [line for line in (watch.stdout.readline() for _ in range(3)) if line.startswith("{")]
    assert all(json.loads(line)["run_id"] == "hostile" for line in lines)
    assert len(lines) >= 2
    watch.send_signal(signal.SIGINT)
    assert watch.wait(timeout=HANGS_S) == 0
    seen = committed(cluster.output, "hostile")
    wait_for(lambda: committed(cluster.output, "hostile") >= seen + 3, "three more steps", of=process)
    after = status(cluster, "hostile")
    assert sum(after["refused"].values()) >= 3, after["refused"]  # type: ignore[attr-defined]
    assert any(event["kind"] == "refused" for event in after["events"])  # type: ignore[attr-defined]
    assert process.poll() is None
    process.terminate()
    process.communicate(timeout=HANGS_S)
    assert process.returncode == 130
    assert cluster.report("hostile")["totals"]["outcome"] == "stopped"
    assert_all_gone([*meshes, *shards])
    assert not list(participants_folder("hostile").rglob("*.state")), "the states of a stopped run are deleted"


def test_somebody_joins_with_a_ticket_and_leaves_and_the_ticket_works_once(cluster: Cluster, tmp_path: Path) -> None:
    run = ["layout.stages=2", "layout.replicas=1", "layout.rebalance=false", "train.steps=2000"]
    training = cluster.start("simulate", *run, *PACED, run_id="with-ticket")
    wait_for(lambda: committed(cluster.output, "with-ticket") > 0, "the first step", of=training)
    tessera, forked = [sys.executable, "-m", "orchestrator"], [*FORKED, "-m", "orchestrator"]
    assert main(["delegate", "with-ticket", "lab", f"--out={tmp_path / 'lab'}"]) == 0
    ticket = [*forked, "ticket", "with-ticket", "--address", cluster.address, f"--delegate={tmp_path / 'lab'}"]
    line = subprocess.run(ticket, cwd=ROOT, check=True, capture_output=True, text=True).stdout
    assert line.startswith("echo -n 'tessera1-")
    assert Ticket.decode(line.split()[2]).decision.startswith("1:")

    def join(home: str, *settings: str) -> subprocess.Popen[str]:
        here = [f"telemetry.output={tmp_path / home}", "telemetry.progress=lines", "telemetry.wandb=disabled"]
        command = [*tessera, "join", line.split()[2], *here, *settings]
        environment = {**os.environ, "XDG_STATE_HOME": str(tmp_path / home)}
        started = subprocess.Popen(
            command, cwd=ROOT, env=environment, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
        )
        cluster.started.append(started)
        return started

    first = join("first", f"ray.address={cluster.address}")
    wait_for(
        lambda: len(committed_steps(cluster.output, "with-ticket")[-1]["counted"]) == 3, "the newcomer's work", of=first
    )
    renew = [*forked, "renew", "with-ticket", "--address", cluster.address]
    assert "The ticket of lab_" in subprocess.check_output(renew, cwd=ROOT, text=True)
    output, _ = (second := join("second")).communicate(timeout=HANGS_S)  # with a Ray cluster of its own
    assert second.returncode == 1 and "another participant has used this ticket" in " ".join(output.split())
    first.send_signal(signal.SIGINT)
    output, _ = first.communicate(timeout=HANGS_S)
    assert first.returncode == 130 and "Finishing the work under way, then leaving the run" in output
    assert "tessera1-" not in (tmp_path / "first" / "with-ticket" / "report.json").read_text()
    assert_trains_without_a_reader_until_ctrl_c(cluster, training, "with-ticket")


def assert_trains_without_a_reader_until_ctrl_c(cluster: Cluster, process: subprocess.Popen[str], run_id: str) -> None:
    """Close the output of a run, as `head` does; then Ctrl+C has to end all of its processes."""
    assert process.stdout is not None
    process.stdout.close()
    steps = committed(cluster.output, run_id)
    wait_for(lambda: committed(cluster.output, run_id) > steps + 5, "steps after the output is closed", of=process)
    actors = [*cluster.processes("ray::MeshActor"), *cluster.processes("ray::ShardActor")]
    assert len(actors) >= 4
    process.send_signal(signal.SIGINT)
    assert process.wait(timeout=HANGS_S) == 130
    assert cluster.report(run_id)["totals"]["outcome"] == "stopped"
    assert_all_gone(actors)
