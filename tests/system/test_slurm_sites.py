"""Several sites of one run in a real Slurm, each with a job of its own."""

from __future__ import annotations

import json
import os

import pytest

from benchmarks.testbed.netlab.club import CONSENT
from tests.system.conftest import PACED, committed
from tests.system.runs import EXACT
from tests.system.slurm_cluster import ADDRESSES
from tests.system.slurm_jobs import (
    ENDLESS,
    SCRIPT,
    assert_nothing_is_left,
    endings,
    in_job,
    journal,
    log,
    newest_checkpoint,
    reference_losses,
    slurm,
    stop,
    train_on,
    wait_for_state,
    wait_while_alive,
)

__all__ = ["slurm"]
pytestmark = pytest.mark.system


def test_the_jobs_of_two_invited_sites_come_and_go_without_ending_the_run_or_losing_a_step(slurm):
    """The second site has no port, and its job begins when the first one already waits."""
    store = slurm.home / "store"
    settings = [*ENDLESS, "telemetry.wandb=disabled", f"checkpoint.url={store}", "checkpoint.interval=4"]
    addresses = [f"--address={address}:7000" for address in ADDRESSES.values()]
    slurm.run("tessera", "invite", "--out=invitation", *addresses, *settings)
    members = json.loads((slurm.home / "invitation" / "roster.json").read_text())["members"]

    def submit(node, member, *own):
        site = ["mesh.invitation_dir=invitation", f"mesh.participants=[{member['name']}]", f"telemetry.output={node}"]
        return slurm.submit(f"--nodelist={node}", SCRIPT, "train", *settings, *site, *own)

    first = submit("node1", members[0])
    wait_while_alive(slurm, first, lambda: "waiting for 1 of 2" in log(slurm, first), "the first site")
    second = submit("node2", members[1], "mesh.advertise=none")
    train_on(slurm, first, attempt=0)
    slurm.run("scancel", "--batch", "--signal=USR1", first)
    train_on(slurm, first, attempt=1)
    assert (slurm.job(second)["JobState"], slurm.job(second)["Restarts"]) == ("RUNNING", "0")

    slurm.run("scontrol", "requeuehold", f"{first},{second}")
    for job in (first, second):
        wait_for_state(slurm, job, "PENDING")
    os.utime(store / "runs" / "lab.json", (0, 0))  # both wait so long that their claim of the store runs out
    slurm.run("scontrol", "release", f"{first},{second}")
    train_on(slurm, first, attempt=2)
    stop(slurm, first)
    wait_for_state(slurm, second, "COMPLETED")
    assert endings(slurm, first) == ["has reached its time limit", "was requeued"]
    assert endings(slurm, second) == ["was requeued"]
    assert_nothing_is_left(slurm)

    steps = journal(slurm.home / "node2" / "lab")
    assert [step["commit"] for step in steps] == list(range(1, newest_checkpoint(store) + 1))
    assert [step["loss"] for step in steps] == pytest.approx(reference_losses(slurm, len(steps)), abs=1e-5)


def test_the_jobs_of_a_clubs_host_and_of_its_member_are_requeued_without_losing_a_step(slurm):
    settings = [*EXACT, *PACED, "layout.stages=2", "layout.replicas=1", "train.steps=100000", "run_id=club"]
    settings += ["train.validate_every=0", "train.local_snapshot_interval=100000", "telemetry.output=olga"]
    founding = ["--name=Olga", "--expect=2", f"--address={ADDRESSES['node1']}"]
    host = slurm.submit("--nodelist=node1", SCRIPT, "host", *founding, *settings)
    wait_while_alive(slurm, host, lambda: "tessera ticket" in log(slurm, host), "the host")
    (slurm.home / "ticket.txt").write_text(in_job(slurm, host, "ticket", "--name=Ada"))
    own_home = f"--export=ALL,XDG_STATE_HOME={slurm.home / 'ada'}"
    member = slurm.submit("--nodelist=node2", own_home, SCRIPT, "join", "--ticket-file=ticket.txt")
    wait_while_alive(slurm, member, lambda: CONSENT.search(log(slurm, member)), "the list of founders")
    code = CONSENT.search(log(slurm, member))[1]
    slurm.run("env", f"XDG_STATE_HOME={slurm.home / 'ada'}", "tessera", "trustee", "approve", "--request", code)

    def wait_for_steps(job):
        known = committed(slurm.home / "olga", "club")
        wait_while_alive(slurm, job, lambda: committed(slurm.home / "olga", "club") > known + 3, "further steps")

    wait_for_steps(member)
    slurm.run("scancel", "--batch", "--signal=USR1", host, member)
    for job in (host, member):
        wait_while_alive(slurm, job, lambda job=job: slurm.job(job)["Restarts"] == "1", "the requeue")
    wait_for_steps(host)
    slurm.run("scancel", host, member)
    for job in (host, member):
        wait_for_state(slurm, job, "CANCELLED")
        assert endings(slurm, job) == ["has reached its time limit", "was ended by a user"]
    commits = [step["commit"] for step in journal(slurm.home / "olga" / "club")]
    assert commits == list(range(1, len(commits) + 1))
    assert_nothing_is_left(slurm)
