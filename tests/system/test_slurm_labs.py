"""The journey of docs/howto/labs.md, with its commands and its small files, in three real Slurms."""

from __future__ import annotations

import json
import re
import shutil
from datetime import UTC, datetime
from pathlib import Path

import pytest
from safetensors import safe_open

from tests.docs.pages import write_texts
from tests.orchestrator.club.labs import code_in
from tests.system.conftest import PACED, wait_for
from tests.system.slurm_cluster import ADDRESSES
from tests.system.slurm_jobs import journal, users_environment, wait_for_state
from tests.system.slurm_labs import RELAY, connected_labs, file_from_guide, from_guide, in_background

pytestmark = pytest.mark.system

LAYERS = 6
COMMON_START_S = 30
PLAIN_SGD = ["optimizer.name=sgd", "optimizer.lr=0.03", "optimizer.max_grad_norm=0", "optimizer.schedule=constant"]
"""A miscounted microbatch then changes the losses, which AdamW would nearly hide."""
SETTINGS = [*PLAIN_SGD, *PACED, "train.steps=100000", "data.share_mb=0", f"mesh.common_start_s={COMMON_START_S}"]
SETTINGS += ["train.local_snapshot_interval=100000"]  # only the save after a signal keeps a step
OWN_SHARDS = ("/data/shards", "shards")
OPTIONS = {
    "north": ["--partition=usual", "--nodelist=node1"],
    "east": ["--partition=spare", "--nodelist=node2"],
    "south": ["--partition=requeuing", "--nodelist=node1"],
}
"""Each partition preempts in another way: it cancels a job after its GraceTime, cancels it at once, or requeues it."""


@pytest.fixture
def world(tmp_path):
    """East's compute node has no way out."""
    if not shutil.which("tinyproxy"):
        pytest.skip("proxy: tinyproxy is not installed")
    ways_out = {"north": list(ADDRESSES), "east": ["node1"], "south": list(ADDRESSES)}
    with connected_labs(tmp_path, users_environment(), ways_out) as world:
        yield world


def found(north, east, south):
    """Take the guide's steps before any job, and return the key for the relay."""
    north.run(*from_guide("tessera init"))
    (north.home / "my-runs" / "labs.yaml").write_text(file_from_guide("small.yaml"))
    (north.home / "my-runs" / "labs.participants.yml").write_text(file_from_guide("small_sites.yaml"))
    write_texts(north.home / "texts")
    north.run("tessera", "tokenize", "texts", "shards")
    invited = north.run(*from_guide("tessera host --config", OWN_SHARDS), *SETTINGS)
    own_settings = {
        east: [f"mesh.proxy={east.start_proxy()}", "local.data_parallel=2", "local.zero_stage=3"],
        south: [f"limits.state_dir={south.slurm.folder / 'scratch'}", "local.tensor_parallel=2"],
    }
    for lab, settings in own_settings.items():
        shutil.copytree(north.home / "shards", lab.home / "shards")
        north.mail("my-runs/labs.participants.yml", lab)
        north.mail(f"{lab.name}.tickets", lab)
        lab.run(*from_guide("tessera init"))
        lab.run(*from_guide("tessera join --ticket-file", ("east", lab.name), OWN_SHARDS), *settings)
        lab.mail(f"{lab.name}.declaration", north)
    code = code_in(north.run(*from_guide("tessera host --found", (" west.declaration", ""))))
    for lab in (east, south):
        north.mail("labs.founding", lab)
        lab.run(*from_guide("tessera join --approve"), "--code", code)
    return re.search(r"tessera relay (\w+)", invited)[1]


def check_that_only_the_proxy_leads_out(east):
    wait_for(lambda: east.reaches("node1"), "the relay", every=0.5)
    dropped = east.slurm.packets_to_others()
    assert not east.reaches("node2")
    assert east.slurm.packets_to_others() > dropped
    findings = json.loads(east.slurm.run("srun", "--nodelist=node2", "tessera", "doctor", "--json"))
    (of_relay,) = (finding for finding in findings if finding["about"].startswith(f"relay {RELAY}"))
    assert of_relay["level"] == "ok" and "node1:3128" in of_relay["text"], of_relay


def wait_in_vain(lab):
    """A job with little patience gives its node back, and asks Slurm for the next common start."""
    lab.submit("join", OPTIONS[lab.name], "mesh.idle_limit_s=4")
    said = lab.wait_for_line(r"requeues for the common start at (\S+ \S+) UTC: waiting for .*north")
    begin = datetime.fromisoformat(said[1]).replace(tzinfo=UTC).timestamp()
    assert begin % COMMON_START_S == 0

    def is_queued_for_it():
        fields = lab.fields
        if fields["Restarts"] == "0" or fields["EligibleTime"] == "Unknown":
            return False
        return datetime.fromisoformat(fields["EligibleTime"]).timestamp() >= begin

    lab.wait(is_queued_for_it, "the requeue")
    lab.slurm.run("scancel", lab.job)
    wait_for_state(lab.slurm, lab.job, "CANCELLED")


def train_on(labs):
    """Wait until each lab has seen two steps that none had seen."""
    goal = max(step for lab in labs for step in (0, *lab.logged_steps())) + 2
    for lab in labs:
        lab.wait(lambda lab=lab: max(lab.logged_steps(), default=0) >= goal, f"step {goal}")


def preempt(taken, labs):
    """Take the nodes from some labs, until their jobs are queued and the others have named them."""
    others = {lab: len(lab.log) for lab in labs if lab not in taken}
    urgent = {lab: lab.preempt() for lab in taken}
    for lab, job in urgent.items():
        lab.wait(lambda lab=lab, job=job: lab.slurm.job(job)["JobState"] == "RUNNING", "the preemption")
        assert lab.fields["JobState"] == "PENDING", lab.log
        lab.note_readable_layers()
        for other, since in others.items():
            other.wait_for_line(rf"keeps its nodes until .* waiting for .*{lab.name}", since)
    for lab, job in urgent.items():
        lab.slurm.run("scontrol", "update", f"JobId={lab.job}", "ReqNodeList=node2")  # for two labs, another node
        lab.slurm.run("scancel", job)
    train_on(labs)


def end_by_consent(proposer, approver):
    """Both are on their login nodes."""
    proposed = proposer.run(*from_guide("tessera set", ("optimizer.decay_start=now ", ""), ("+4000", "+3")))
    code = re.search(r"Its code is (\S+)\.", proposed)[1]
    approver.run(*from_guide("tessera trustee approve"), "--request", code)


def start_after_the_end(labs):
    """Their jobs have nothing to do, and say how the labs can train on."""
    for lab in labs:
        lab.submit("host" if lab.name == "north" else "join", OPTIONS[lab.name])
    for lab in labs:
        wait_for_state(lab.slurm, lab.job, "COMPLETED")
        assert (lab.fields["ExitCode"], lab.fields["Restarts"]) == ("0:0", "0")
        assert "`host --continue train.steps=1000`" in lab.log and "`join --continue`" in lab.log


def train_ten_more_steps(north, guests, last_step):
    """The guests come first, and wait for the host."""
    for lab in guests:
        lab.submit("join --continue", OPTIONS[lab.name], "mesh.idle_limit_s=600")
    for lab in guests:
        lab.wait_for_line("north has not begun another run")
    north.submit("host --continue train.steps=4000", OPTIONS["north"], "train.steps=10")
    for lab in (north, *guests):
        wait_for_state(lab.slurm, lab.job, "COMPLETED")
        lab.note_readable_layers()
        assert lab.fields["Restarts"] == "0" and "broken off" not in lab.log
        assert max(lab.logged_steps()) == last_step + 10, lab.log


def export(east, north, asked):
    """Return the folder of the model. `asked`: what east's request has printed. East first tries alone."""
    code = re.search(r"the code of your request, ([\w-]+)", asked)[1]
    east.mail("export.request", north)
    approved = north.run(*from_guide("tessera trustee approve export.request"), "--request", code)
    sealed = Path(re.search(r"send the folder (\S+)\.", approved)[1])
    kept = Path(re.search(r"copy their folders \S+ into (\S+)\.", asked)[1])
    shutil.copytree(sealed, kept / sealed.name, dirs_exist_ok=True)

    refused = east.run("tessera", "export", "labs", "my-model", "--wait", "1", code=2)
    assert "consent" in refused and not (east.home / "my-model").exists()
    east.note_readable_layers()
    north.mail("north.approval", east)
    east.run(*from_guide("tessera export labs my-model --approval", (" south.approval", "")))
    return east.home / "my-model"


@pytest.mark.lengthy
def test_three_labs_found_by_mail_lose_no_step_to_preemptions_continue_and_two_of_them_export(world):
    relay, labs = world
    north, east, south = labs
    key = found(north, east, south)
    in_background(relay, "relay", from_guide("tessera relay", ("KEY", key)), relay.folder / "relay.log")
    check_that_only_the_proxy_leads_out(east)

    wait_in_vain(south)
    east.submit("join", OPTIONS["east"])
    east.wait_for_line("keeps its nodes until")
    north.submit("host", OPTIONS["north"])
    north.wait_for_line("keeps its nodes until")
    south.submit("join", OPTIONS["south"], "mesh.idle_limit_s=600")
    train_on(labs)
    for taken in ([east], [north], [south], labs):
        preempt(taken, labs)
    end_by_consent(east, south)
    for lab in labs:
        wait_for_state(lab.slurm, lab.job, "COMPLETED")
        lab.note_readable_layers()
        assert lab.fields["Restarts"] == "2"
        assert f"{lab.name} computes on 2 x CPU" in lab.log
        assert lab.logged_steps() == sorted(set(lab.logged_steps())), "a step was taken again"
        assert len(list(lab.slurm.folder.rglob("trustee.key"))) == 1
        wait_for(lambda lab=lab: not lab.slurm.processes("node2"), "the end of the job's processes", every=0.5)

    steps = [step for step in journal(north.home / "outputs" / "labs") if step["loss"] is not None]
    assert [step["commit"] for step in steps] == list(range(1, max(east.logged_steps()) + 1))
    data = ["--config", "my-runs/labs.yaml", "data.source=shards"]
    north.run("tessera", "reference", *data, *PLAIN_SGD, f"train.steps={len(steps)}")
    reference = json.loads((north.home / "outputs" / "labs-reference" / "report.json").read_text())["steps"]
    reference = reference[: len(steps)]  # the last record only validates
    assert [step["loss"] for step in steps] == pytest.approx([step["loss"] for step in reference], abs=1e-5)

    asked = east.run(*from_guide("tessera export labs my-model --request"))
    start_after_the_end([north, south])
    train_ten_more_steps(north, [east, south], len(steps))
    newer = south.run(*from_guide("tessera export labs my-model --request"))
    assert re.search(rf"Checkpoint t\d+-c0*{len(steps) + 10} is sealed", newer), newer

    with safe_open(export(east, north, asked) / "model.safetensors", "numpy") as model:
        assert {f"model.layers.{layer}.mlp.up_proj.weight" for layer in range(LAYERS)} <= set(model.keys())
    assert sorted(layer for lab in labs for layer in lab.layers_seen) == list(range(LAYERS))
    assert all(0 < len(lab.layers_seen) <= LAYERS / 2 for lab in labs)
