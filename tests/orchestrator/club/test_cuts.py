"""The commands with which labs get a cut for each majority, and what the log makes of their cuts."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest

from actors.shards.memory_fit import FreeMemory
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.folder.settings import as_noticed
from orchestrator.club.founding.declarations import Declaration
from orchestrator.club.log import switch_rules
from orchestrator.club.log.changes import CutAnew, Intention, Model, SwitchCut
from orchestrator.club.log.rules import RuleError, changed
from orchestrator.club.switching.cut_text import held_layers
from orchestrator.club.switching.cuts import approved_plan, labs_of, own_seats, seats_on_nodes
from orchestrator.club.switching.job_nodes import Node
from orchestrator.club.system import System
from orchestrator.config.run_config import RunConfig
from sharding.plan.layer_shares import LayerShares
from tests.orchestrator.club.labs import CARDS, FOUNDING, TWO_RANKS, is_ready
from tests.releases.labs import LABS, site_folder

SLOW = "{device: cpu, tflops: 0.0001, ranks: 2}"
FOUR = dict.fromkeys("ABCD", (SLOW,))
CUTS = ("layout.majority_cuts=true", "layout.max_model_share=0.52", "model.num_layers=12", "train.num_microbatches=8")


def test_four_labs_approve_a_cut_for_each_three_within_their_shares(labs):
    printed = labs.found(FOUR, *CUTS)
    assert "With B, C and D, a step takes" in printed and "the labs may hold these shares of the model: A " in printed
    assert "With queues: " in printed
    notice = labs.notice("D")
    assert sorted("".join(sorted(labs_of(cut))) for cut in notice.labs.cuts) == ["ABC", "ABCD", "ABD", "ACD", "BCD"]
    assert all(is_ready(labs, lab) for lab in "BCD")
    refused = labs.run("A", "host", "--cut-anew", "--sites", "sites.yml", code=2)
    assert "has not trained yet. Leave --cut-anew out" in refused
    labs.run("A", "host", "--sites", "sites.yml")
    assert labs.notice("A") == notice


@pytest.mark.slow
def test_a_labs_nodes_are_consecutive_stages_of_one_job_and_share_one_limit(labs):
    half = "{device: cpu, tflops: 0.00005}"
    printed = labs.found(FOUR | {"A": (half, half), "B": (half, half, half)}, *CUTS)
    assert "sbatch --nodes=2 my-runs/slurm.sbatch host" in printed
    assert "sbatch --nodes=3 my-runs/slurm.sbatch join" in labs.run("B", "join", "--approve", FOUNDING)
    state = ClubFolder.at(labs.box("B")).state()
    assert len(state.labs.cuts) == 5 and len(state.charter.trustees) == 4
    for cut in state.labs.cuts:
        assert labs_of(cut) <= cut.seats.keys()
        nodes = [seat.node for seat in seats_on_nodes(cut, "B").values()]
        assert nodes == list(range(len(nodes))) and bool(nodes) == ("B" in labs_of(cut))
        assert not seats_on_nodes(cut, "C")
    stages = [founder.stage for founder in own_seats(state.notice, "B")]
    assert stages == list(range(stages[0], stages[0] + len(stages)))
    assert all(len(layers - {0, 13}) <= 6 for layers in held_layers(state).values())
    for lab, names in {"A": ["A", "A-2"], "B": ["B", "B-2", "B-3"]}.items():
        assert [folder.name for folder in labs.box(lab).parent.iterdir()] == [lab]
        assert sorted(key.parent.name for key in labs.box(lab).glob("*/identity.key")) == names


@pytest.mark.slow
def test_labs_with_nodes_keep_their_keys_when_they_found_again_with_one_cut_or_with_several(labs):
    machines = dict.fromkeys("ABC", (SLOW, SLOW))
    labs.found(machines, *CUTS, stages=6)
    declared = (labs.mail / "B.declaration").read_bytes()
    assert "Repeat `tessera host --sites`" in labs.run("A", "host", "--found", "layout.majority_cuts=false", code=2)
    for has_cuts in (False, True):
        labs.found(machines, *CUTS, f"layout.majority_cuts={has_cuts}", stages=6)
        assert (labs.mail / "B.declaration").read_bytes() == declared
        assert is_ready(labs, "B") and labs.box("B-2").exists() != has_cuts
        assert has_cuts or is_ready(labs, "B-2")


def test_the_key_of_a_node_that_a_lab_gives_up_holds_the_second_stage_of_its_other_one(labs):
    labs.invite(FOUR | {"B": (SLOW, SLOW)}, *CUTS)
    labs.declare("B")
    before = Declaration.parse((labs.mail / "B.declaration").read_bytes())
    labs.invite(FOUR, *CUTS)
    labs.declare("B")
    assert Declaration.parse((labs.mail / "B.declaration").read_bytes()).second.peer_id == before.boxes[1].peer_id


@pytest.mark.slow
@pytest.mark.parametrize("command", ["host", "join"])
def test_a_job_with_too_few_nodes_is_refused_and_a_further_node_leaves_all_to_the_first(labs, monkeypatch, command):
    labs.found(FOUR | {"A": (SLOW, SLOW), "B": (SLOW, SLOW)}, *CUTS)
    lab = {"host": "A", "join": "B"}[command]
    monkeypatch.setattr(System, "job_nodes", lambda *_: [Node("first")])
    assert "in a Slurm job with --nodes=2" in labs.run(lab, command, code=2)
    monkeypatch.setenv("SLURM_NODEID", "1")
    assert labs.run(lab, "join") == ""


@pytest.mark.parametrize(
    ("machines", "setting", "need"),
    [
        (dict.fromkeys("AB", (TWO_RANKS,)), "layout.max_model_share=0.6", "3 to 8 labs"),
        (FOUR, "serve.after_training=true", "serve.after_training=false"),
    ],
)
def test_labs_that_cannot_switch_are_told_how_to_found_with_one_cut(labs, machines, setting, need):
    assert f"Warning: layout.majority_cuts needs {need}." in labs.invite(machines, *CUTS, setting)
    for lab in list(machines)[1:]:
        labs.declare(lab)
    found = ["host", "--found", *(f"{lab}.declaration" for lab in list(machines)[1:])]
    assert f"needs {need}. Set layout.majority_cuts=false" in labs.run("A", *found, code=2)
    assert "holds stage 0" in labs.run("A", *found, "layout.majority_cuts=false")


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ([], "--cut-anew needs --sites"),
        (["--sites", "sites.yml", "train.steps=9"], "only layout.max_model_share"),
        (["--sites", "sites.yml"], "hosts no club"),
    ],
)
def test_cutting_anew_refuses_a_wrong_command(labs, words, said):
    assert said in labs.run("A", "host", "--cut-anew", *words, code=2)


def test_the_log_refuses_what_the_labs_have_not_approved_or_would_exceed_a_share(labs):
    labs.found(FOUR, *CUTS)
    state = ClubFolder.at(labs.box("A")).state()
    model = LayerShares.of(*(getattr(as_noticed(RunConfig(), state.notice), name) for name in ("model", "layout")))
    state = replace(state, model=Model.of(model))
    cuts = state.labs.cuts
    start = {"resume_timeline": 0, "resume_commit": 4, "resume_manifest": "ab", "first_timeline": 2}
    start = {f"checkpoint.{key}": value for key, value in start.items()}
    switched = changed(state, Intention((SwitchCut(1, json.dumps(start)),)))
    assert switched.notice.founders == cuts[1].founders

    anew = {"checkpoint.is_restart": True, "checkpoint.first_timeline": 4}
    assert changed(state, Intention((SwitchCut(1, json.dumps(anew)),))).notice.first_commit == 0
    with pytest.raises(RuleError, match="although that has a checkpoint"):
        changed(switched, Intention((SwitchCut(1, json.dumps(anew)),)))

    greedy = replace(cuts[0], layers_per_stage=(9, 1, 1, 1))
    refusals = {
        "no such cut": SwitchCut(len(cuts), json.dumps(start)),
        "would change settings": SwitchCut(1, json.dumps(start | {"optimizer.lr": 1})),
        "timeline does not follow": SwitchCut(1, json.dumps(start | {"checkpoint.first_timeline": 0})),
        "names no checkpoint": SwitchCut(1, json.dumps({"checkpoint.first_timeline": 2})),
        "follow on that of the present run": SwitchCut(1, json.dumps(anew | {"checkpoint.first_timeline": 0})),
        "would have had": CutAnew((greedy,), {}, 0.52, 2, 1.0),
        "cannot be lower": CutAnew(cuts, {}, 0.4, 2, 1.0),
        "has not signed": CutAnew((replace(cuts[0], founding=cuts[1].founding),), {}, 0.52, 2, 1.0),
    }
    for said, change in refusals.items():
        with pytest.raises(RuleError, match=said):
            changed(state, Intention((change,)))


def test_a_further_seat_counts_against_its_labs_share_whatever_group_the_request_names(labs, monkeypatch):
    labs.found(FOUR, *CUTS)
    state = ClubFolder.at(labs.box("A")).state()
    model = LayerShares.of(*(getattr(as_noticed(RunConfig(), state.notice), name) for name in ("model", "layout")))
    state = replace(state, model=Model.of(model))
    held = held_layers(state)["A"]
    lacking = sorted(set(range(len(state.model.shares))) - held)[:3]
    monkeypatch.setattr(switch_rules, "_held", lambda *args: [("ab" * 32, "A-3", lacking)])  # the host would sign it
    with pytest.raises(RuleError, match="would have had"):
        changed(state, Intention((CutAnew(state.labs.cuts, {"A-3": "somebody else"}, 0.52, 2, 1.0),)))


def test_labs_of_the_last_release_get_cuts_only_by_asking_their_trustees(trained):
    sites = [{"name": lab, "up_mbps": 1000, "machines": [{"device": "cpu", "tflops": 0.1}]} for lab in LABS]
    path = trained.at("north") / "all.yml"
    path.write_text(json.dumps({"sites": sites}))
    line = f"tessera host --cut-anew --sites {path} layout.max_model_share=0.7"
    folder = site_folder(trained.homes["north"])
    printed = trained.run("north", line)
    assert "With east and south, a step takes" in printed and "It needs 1 more of the trustees" in printed
    assert trained.run("north", line) == printed
    assert approved_plan(ClubFolder.at(folder)) is None


def test_a_job_with_too_few_gpus_for_its_cuts_ends_before_the_others_hear_of_it(labs, monkeypatch):
    labs.found(dict.fromkeys("ABCD", (CARDS,)), *CUTS, "train.microbatch_size=8")
    monkeypatch.setattr(System, "free_memory", lambda _: FreeMemory(1 << 38, (), True))
    monkeypatch.setattr(System, "check_machine", lambda *_, **__: pytest.fail("it goes on"))
    assert "--gpus-per-node=" in labs.run("B", "join", code=2)
