"""The commands of a run's owner, its trustees and its users."""

from __future__ import annotations

import json
import re
import subprocess

import pytest

from tests.orchestrator.planning.trial.configs import DATA, TEXT
from tests.system.commands.ended import STOPPED, end
from tests.system.conftest import HANGS_S, PACED, SMALL, wait_for
from tests.system.fork_server import FORKED

pytestmark = pytest.mark.system

RUN = [*SMALL, *DATA, *PACED, "data.tokenizer=bytes", "run_id=small", "train.steps=100000", "layout.rebalance=false"]
GUEST = [*DATA, *PACED, "telemetry.wandb=disabled", "mesh.listen=127.0.0.1"]
KILL = """
import ray, sys
ray.init(address=sys.argv[1], namespace="tessera", log_to_driver=False, logging_level="ERROR")
for name in ray.util.list_named_actors():
    if name.startswith("tessera/voters/") and name.rpartition("/")[2] in sys.argv[2:]:
        ray.kill(ray.get_actor(name), no_restart=True)
"""


def public_key(person, name):
    return re.search(rf"{name}\.tk1\w+", person.run("trustee", "key", name))[0]


def status_of(owner, run):
    printed = owner.run("status", run, "--json")
    return json.loads(printed[printed.index("{") :])


def joins(owner, guest, command, *ticket_options):
    """Let a guest join with a new ticket. Return her process, and her name in the run."""
    ticket = re.search(r"tessera(-open)?1-[\w-]+", owner.run("ticket", *ticket_options))[0]
    process = guest.spawn([*command, ticket, *GUEST], "output.txt")
    wait_for(lambda: owner.has_said("has joined") or process.poll() is not None, "the guest")
    assert process.poll() is None, guest.said()
    return process, re.search(r"(\S+) has joined", owner.said())[1]


def has_a_guest_for_a_while(owner, guest):
    owner.run("delegate", "small", "lab", "--out", "lab")
    process, name = joins(owner, guest, ["join"], "small", "--delegate", "lab")
    assert f"The ticket of {name}" in owner.run("renew", "small")
    owner.run("revoke", "small", name)
    assert process.wait(HANGS_S) == 1
    assert guest.has_said("has revoked the invitation")


def resumes_in_a_job(people, sealed, owner_key, step):
    """The trustee reaches neither the store nor the members, so she answers by files."""
    owner, _, ada = people.friends
    steps = f"train.steps={step + 2}"
    job = owner.spawn(["slurm", "train", *RUN, *sealed, "checkpoint.resume=store", steps], "job.txt")
    requests = owner.folder / "keys.request"

    def has_ended_with_her_answers():  # the participants may ask one after the other
        if owner.spawn(["trustee", "ask", "store"], "ask.txt").wait(HANGS_S) == 0:
            ada.run("trustee", "run", "ada", str(requests), "--owner", owner_key)
            owner.run("trustee", "ask", "store", "--answers", str(ada.folder / "keys.ada.answers"))
        return job.poll() is not None

    wait_for(has_ended_with_her_answers, "the resumed run", every=3)
    assert job.wait(HANGS_S) == 0, owner.said("job.txt")


@pytest.mark.commands(
    *("train", "status", "delegate", "ticket", "renew", "revoke", "stop", "slurm train", "checkpoints", "export"),
    *("trustee key", "trustee ask", "trustee run", "trustee approve", "verify", "shares"),
)
def test_a_sealed_run_is_stopped_resumed_in_a_job_and_exported(ended, cluster, in_job):
    with ended.homes("owner", "guest", "ada") as people:
        owner, guest, ada = people.friends
        people.consents = False
        ada_key = public_key(ada, "ada")
        owner_key = public_key(owner, "owner")
        sealed = ["layout.stages=2", "layout.replicas=1", "checkpoint.url=store", f"checkpoint.trustees=[{ada_key}]"]
        owner.command = ["train", *RUN, *sealed, f"ray.address={cluster.address}", "mesh.listen=127.0.0.1"]
        owner.switch_on()
        people.train_until(1, "small")
        founders = {one["name"] for one in status_of(owner, "small")["participants"]}
        has_a_guest_for_a_while(owner, guest)
        owner.run("stop", "small")
        assert owner.process.wait(HANGS_S) == STOPPED
        owner.process = None
        assert "The report says the same as the decisions" in owner.run("verify", "outputs/small")
        credited = json.loads(owner.run("shares", "outputs/small", "--json"))["contributors"]
        assert len(founders & {one["name"] for one in credited}) == 2
        stopped_at = json.loads(owner.run("checkpoints", "store", "--verify", "--json"))[0]["commit"]
        resumes_in_a_job(people, sealed, owner_key, stopped_at)
        code = re.search(r"your request, (\w+)", owner.run("export", "store", "model", "--wait", "0.1", code=2))[1]
        ada.run("trustee", "approve", "ada", str(owner.folder / "store"), "--request", code)
        owner.run("export", "store", "model")
        assert f"Steps: {stopped_at + 2}," in owner.said("model/README.md")


@pytest.mark.commands("simulate", "pardon", "remove-voters", "leave", "set", "generate", "eval", "serve", "slurm join")
def test_a_run_outlives_a_cheat_and_lost_voters_and_its_model_answers(ended, cluster, in_job):
    on_cluster = [f"ray.address={cluster.address}", "ray.cpus_per_shard=0.1"]
    run = [*RUN, *on_cluster, "run_id=voters", "layout.stages=2", "layout.replicas=3", "checkpoint.url=store"]
    with ended.homes("owner", "guest") as people:
        owner, guest = people.friends
        people.consents = False
        owner.command = ["simulate", *run, "consensus.check_share=1", "faults=[lie stage-0/2 flip at step 1]"]
        owner.switch_on()
        people.train_until(2, "voters")
        wait_for(lambda: status_of(owner, "voters")["convicted"], "the conviction", every=2)
        (cheat,) = status_of(owner, "voters")["convicted"]
        assert f"{cheat} is pardoned" in owner.run("pardon", "voters", cheat)

        wait_for(lambda: len(status_of(owner, "voters")["votes"]) == 5, "a view without the cheat", every=2)
        status = status_of(owner, "voters")
        voters = {vote["name"] for vote in status["votes"]}
        one_of_each_stage = {one["stage"]: one["name"] for one in status["participants"] if one["name"] in voters}
        lost = voters - set(one_of_each_stage.values())
        subprocess.run([*FORKED, "-c", KILL, cluster.address, *lost], check=True, timeout=HANGS_S)
        wait_for(lambda: "3 of 5 voters are lost" in owner.run("remove-voters", "voters"), "the pause", every=2)
        paused_at = len(owner.steps("voters"))
        owner.run("remove-voters", "voters", *lost, "--yes")
        people.train_until(paused_at + 2, "voters")

        job, _ = joins(owner, guest, ["slurm", "join"], "voters", "--name", "Ada")
        guest.run("leave", "voters", "Ada")
        assert job.wait(HANGS_S) in (0, STOPPED), guest.said()
        owner.run("set", "voters", "train.steps=+2", "--yes")
        assert owner.process.wait(HANGS_S) == 0, owner.said()

        greedy = ["--prompt", "A small owl", "--max-tokens", "8", "--temperature", "0"]
        written = owner.run("generate", "store", *greedy)
        assert "loss" in owner.run("eval", "store", "--file", str(TEXT), "--limit", "2")
        owner.command = ["serve", "store", *on_cluster, "layout.replicas=1", "telemetry.wandb=disabled"]
        owner.switch_on()
        people.await_serving()
        reply = owner.post("/completions", {"prompt": "A small owl", "max_tokens": 8, "temperature": 0})
        assert reply["choices"][0]["text"].strip() in written
        assert end(owner.process, HANGS_S) in (0, STOPPED)
