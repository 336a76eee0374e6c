"""Four labs in real Slurms, two of them with two nodes. Any three train: docs/howto/labs_away.md."""

from __future__ import annotations

import json
import re
import shutil
from functools import partial
from pathlib import Path

import pytest
import torch
import yaml
from safetensors.torch import load_file

from orchestrator.config.loading import load
from orchestrator.data.samples.source import OpenTokens
from orchestrator.run.preparation.resolve import resolve_data
from orchestrator.run.reference.training import train_whole_model
from sharding.model.stage import whole_model
from tests.docs.pages import write_texts
from tests.offline_wandb import offline_losses
from tests.orchestrator.club.labs import code_in
from tests.system.conftest import PACED
from tests.system.slurm_cluster import ADDRESSES
from tests.system.slurm_jobs import users_environment, wait_for_state
from tests.system.slurm_labs import connected_labs, file_from_guide, from_guide, in_background
from tests.system.test_slurm_labs import OWN_SHARDS, PLAIN_SGD, train_on

pytestmark = pytest.mark.system

LAYERS = 12
TRAINING = [*PLAIN_SGD, f"model.num_layers={LAYERS}", "train.num_microbatches=8", "train.seq_len=8"]
SETTINGS = [*TRAINING, *PACED, "layout.majority_cuts=true", "layout.max_model_share=0.52", "train.steps=100000"]
SETTINGS += ["data.share_mb=0", "telemetry.wandb=offline", "mesh.idle_limit_s=3600"]
SETTINGS += ["train.local_snapshot_interval=100000"]  # only the save after a signal keeps a step
SETTINGS += ["layout.lost_lab_wait_s=20"]
BOX = {"device": "cpu", "tflops": 0.0005, "ranks": 2}
"""It is declared as so slow that four labs are faster than three."""
TWO_NODES = {lab: {"device": "cpu", "tflops": 0.00025, "ranks": 1, "count": 2} for lab in ("north", "east")}
PARTITIONS = {"north": "usual", "east": "spare", "south": "requeuing", "west": "usual"}


@pytest.fixture
def world(tmp_path):
    with connected_labs(tmp_path, users_environment(), dict.fromkeys(PARTITIONS, tuple(ADDRESSES))) as world:
        yield world


def list_labs(north, labs, box, /, **other_boxes):
    sites = [{"name": lab.name, "up_mbps": 1000, "machines": [dict(other_boxes.get(lab.name, box))]} for lab in labs]
    (north.home / "my-runs" / "labs.participants.yml").write_text(yaml.safe_dump({"sites": sites}))


def declare(lab, north):
    shutil.copytree(north.home / "shards", lab.home / "shards")
    north.mail("my-runs/labs.participants.yml", lab)
    north.mail(f"{lab.name}.tickets", lab)
    lab.run(*from_guide("tessera init"))
    lab.run(*from_guide("tessera join --ticket-file", ("east", lab.name), OWN_SHARDS))
    lab.mail(f"{lab.name}.declaration", north)


def found(north, guests, box=BOX, /, **other_boxes):
    """Return the key for the relay."""
    north.run(*from_guide("tessera init"))
    config = yaml.safe_load(file_from_guide("small.yaml"))
    del config["layout"]["stages"]
    (north.home / "my-runs" / "labs.yaml").write_text(yaml.safe_dump(config))
    list_labs(north, [north, *guests], box, **other_boxes)
    write_texts(north.home / "texts")
    north.run("tessera", "tokenize", "texts", "shards")
    invited = north.run(*from_guide("tessera host --config", OWN_SHARDS), *SETTINGS)
    for lab in guests:
        declare(lab, north)
    code = code_in(north.run(*from_guide("tessera host --found")))
    for lab in guests:
        north.mail("labs.founding", lab)
        approved = lab.run(*from_guide("tessera join --approve"), "--code", code)
        assert "Over all cuts, the labs may hold" in approved
        assert ("sbatch --nodes=2 " in approved) == (lab.name in other_boxes)
    return re.search(r"tessera relay (\w+)", invited)[1]


def take_nodes(lab):
    """Preempt a lab's job, and return a function that lets it start again."""
    urgent = lab.preempt()
    lab.wait(lambda: lab.slurm.job(urgent)["JobState"] == "RUNNING", "the preemption")
    assert lab.fields["JobState"] == "PENDING", lab.log
    lab.note_readable_layers()
    return partial(lab.slurm.run, "scancel", urgent)


def lose_node(lab):
    """Cut the power of a job's second node, and return a function that brings it back."""
    since = len(lab.log)
    lab.slurm.cut_power("node2")
    lab.wait_for_line("has lost node2, so its job requeues itself", since)
    lab.wait_for_line("stopped: only on this machine", since)  # its `srun` stays until Slurm gives the node up
    lab.slurm.mark_down("node2")
    lab.wait(lambda: lab.fields["JobState"] == "PENDING", "the requeue")
    lab.note_readable_layers()
    return partial(lab.slurm.boot, "node2")


def links_between_nodes(lab):
    """Return the connections that join the participants of a lab's two nodes without the relay."""
    ends = []
    for node in ADDRESSES:
        lines = lab.slurm.run("ss", "-Htnp", "state", "established", node=node).splitlines()
        ends.append({frozenset(line.split()[2:4]) for line in lines if "ray::MeshActor" in line})
    return set.intersection(*ends)


def has_repeated_a_step(lab, first=0):
    """Whether a lab has logged a step twice, from its line with this number on."""
    steps = lab.logged_steps()[first:]
    return steps != sorted(set(steps))


def swap(away, bring_back, leaving, staying):
    """A second lab goes, and the last two wait until the first one is back. Return what `take_nodes` does."""
    since = {lab: len(lab.log) for lab in staying}
    second = take_nodes(leaving)
    for lab in staying:
        lab.wait_for_line(r"does not train: waiting for \w+ or \w+, since no cut has only", since[lab])
    bring_back()
    train_on([away, *staying])
    return second


def end_by_consent_of_three(proposer, approvers):
    proposed = proposer.run(*from_guide("tessera set", ("optimizer.decay_start=now ", ""), ("+4000", "+3")))
    for lab in approvers:
        lab.run(*from_guide("tessera trustee approve"), "--request", re.search(r"Its code is (\S+)\.", proposed)[1])


def exported(asker, approvers):
    """Return the model's weights."""
    asked = asker.run(*from_guide("tessera export labs my-model --request"))
    code = re.search(r"the code of your request, ([\w-]+)", asked)[1]
    kept = Path(re.search(r"copy their folders \S+ into (\S+)\.", asked)[1])
    for lab in approvers:
        asker.mail("export.request", lab)
        approve = from_guide("tessera trustee approve export.request", ("north", lab.name))
        sealed = Path(re.search(r"send the folder (\S+)\.", lab.run(*approve, "--request", code))[1])
        shutil.copytree(sealed, kept / sealed.name, dirs_exist_ok=True)
        lab.mail(f"{lab.name}.approval", asker)
    asker.run(*from_guide("tessera export labs my-model --approval"))
    return load_file(asker.home / "my-model" / "model.safetensors")


def reference(lab, steps):
    """Return the losses and the weights of one process that is never interrupted."""
    settings = [*TRAINING, f"data.source={lab.home / 'shards'}", f"train.steps={steps}"]
    config = resolve_data(load(str(lab.home / "my-runs" / "labs.yaml"), settings))
    whole = whole_model(config.model, config.train.seed)
    done = []
    train_whole_model(whole, config.optimizer, config.train, OpenTokens(config.data, config.train)(), done.append)
    return [one.loss for one in done if one.loss is not None], dict(whole.named_parameters())


@pytest.mark.lengthy
def test_any_three_of_four_labs_train_on_and_end_with_the_model_of_one_process(world):
    relay, labs = world
    north, east, south, west = labs
    key = found(north, labs[1:], **TWO_NODES)
    in_background(relay, "relay", from_guide("tessera relay", ("KEY", key)), relay.folder / "relay.log")
    for lab in labs:
        nodes = "--nodes=2" if lab.name in TWO_NODES else "--nodelist=node1"
        lab.submit("host" if lab is north else "join", [f"--partition={PARTITIONS[lab.name]}", nodes])
    train_on(labs)
    assert links_between_nodes(north) and links_between_nodes(east)

    bring_back = take_nodes(east)
    train_on([north, south, west])
    assert "No job of east answers" in north.run("tessera", "status", "labs")
    swap(east, bring_back, north, [south, west])()
    train_on(labs)
    assert not any(map(has_repeated_a_step, labs))

    since = len(north.log)
    bring_back = lose_node(east)
    north.wait_for_line("north, south and west go on from step", since)
    train_on([north, south, west])
    after_loss = {lab: len(lab.logged_steps()) for lab in labs}
    bring_back = swap(east, bring_back, south, [north, west])
    swap(south, bring_back, west, [north, east])()
    train_on(labs)
    end_by_consent_of_three(east, [south, west])
    for lab in labs:
        wait_for_state(lab.slurm, lab.job, "COMPLETED")
        lab.note_readable_layers()
        assert not has_repeated_a_step(lab, after_loss[lab])
        assert "the run of this cut has ended" in lab.log
        assert 0 < len(lab.layers_seen) <= LAYERS / 2

    last_step = max(east.logged_steps())
    losses, weights = reference(north, last_step)
    for lab in labs:
        folder = lab.home / "outputs" / ("labs" if lab is north else f"joined/{lab.name}/labs")
        report = json.loads((folder / "report.json").read_text())
        steps = [step for step in report["steps"] if step["loss"] is not None]
        assert [step["commit"] for step in steps] == list(range(1, last_step + 1))
        assert [step["loss"] for step in steps] == pytest.approx(losses, abs=1e-5)
        lab.run("tessera", "verify", str(folder))
    assert offline_losses(north.home / "outputs" / "labs") == pytest.approx(dict(enumerate(losses)), abs=1e-5)
    assert len({path.name.rpartition("-")[2] for path in north.home.rglob("offline-run-*")}) == 1
    model = exported(east, [north, south])
    for layer in range(LAYERS):
        trained = model[f"model.layers.{layer}.mlp.up_proj.weight"]
        torch.testing.assert_close(trained, weights[f"layers.{layer}.ffn.up.weight"], atol=1e-5, rtol=0)
    torch.testing.assert_close(model["model.embed_tokens.weight"], weights["embedding.weight"], atol=1e-5, rtol=0)
