"""The journey of the guide: three networks, one open port, no shared folder."""

from __future__ import annotations

import json
import os
import shutil
import subprocess

import pytest
import torch
import transformers
from safetensors.torch import load_file

from benchmarks.families.tiny_models import save_tiny_model
from benchmarks.preference.pairs import write_pairs
from benchmarks.testbed.netlab.club import club, from_guide
from benchmarks.testbed.netlab.lab import inside, unavailable
from checkpoint.catalog import newest_good
from checkpoint.states.state_file import open_state
from checkpoint.storage.store import Store
from tests.orchestrator.data.chat.models import model_folder
from tests.sharding.pretrained.models import save_model
from tests.system.fork_server import fork_server
from tests.system.upgrade import next_release, upgrade_without_losing_a_step

WHY_NOT = unavailable(nat=True)
pytestmark = [pytest.mark.system, pytest.mark.skipif(WHY_NOT is not None, reason=f"netlab: {WHY_NOT}")]
LAYERS = 6
STEPS = 120
"""The upgrade takes about half of them, since the club trains while its people type."""
OWN = ["model.pretrained=./model"]
TRAINING = [*OWN, "codec.name=dense", "train.seq_len=128", f"train.steps={STEPS}"]


def readable_layers(friend):
    """Return the blocks in all snapshots of a machine, and check that its checkpoints are ciphertext."""
    for path in friend.folder.rglob("*.distcp"):
        assert b"data.pkl" not in path.read_bytes()  # as every tensor of a plain one has it
    names = {name for path in friend.folder.rglob("*.state") for name in open_state(path).names()}
    return {next(word for word in name.split(".") if word.isdecimal()) for name in names if "lora" in name}


def check_daily_use(guest, report):
    """A guest's gateway follows a schema and reuses a cache, and the guest can compare the model with its base."""
    friend_says = [{"role": "user", "content": "What is the capital of France?"}]
    body = json.dumps({"messages": friend_says, "json_schema": {"enum": ["Paris", "Rome"]}})
    url = json.loads(guest.said(f"{report}/gateway.json"))["url"] + "/chat/completions"
    post = f"import urllib.request as u; print(u.urlopen({url!r}, {body.encode()!r}).read().decode())"
    guest.run("eval", "--run", "club", "--file", "example:facts", "--limit", "4")
    loss = json.loads(guest.said(f"{report}/report.json"))["evaluations"][0]
    assert loss["value"] < loss["base"]
    for is_cached in (False, True):
        command = inside(guest.site.namespace, "-c", post)
        reply = json.loads(subprocess.check_output(command, env={"PATH": os.environ["PATH"]}))  # without any proxy
        assert json.loads(reply["choices"][0]["message"]["content"]) in ("Paris", "Rome")
        assert bool(reply["usage"]["prompt_tokens_details"]["cached_tokens"]) == is_cached


def test_friends_train_through_an_upgrade_and_a_power_cut_and_then_serve_and_export_by_consent(tmp_path, forking):
    source = tmp_path / "model"
    save_model(source, "llama 2", num_hidden_layers=LAYERS, vocab_size=512, tie_word_embeddings=True)
    model_folder(source)
    newer = next_release(tmp_path / "next")
    with (
        fork_server(newer) as newer_server,
        club(tmp_path, ["Olga", "Ada", "Bo"], up_mbps=20, variables=forking) as friends,
    ):
        olga, ada, bo = friends.friends
        for one in friends.friends:
            shutil.copytree(source, one.folder / "model")
        friends.begin(*TRAINING)
        friends.invite(ada, *OWN)
        friends.invite(bo, *OWN)
        friends.train_until(3)
        upgrade_without_losing_a_step(friends, newer, newer_server)
        for one in friends.friends:
            one.cut_power()
        assert len(friends.steps()) < STEPS
        held = [readable_layers(one) for one in friends.friends]
        assert all(held) and sum(map(len, held)) == len(set().union(*held)) == LAYERS
        assert f"train.steps={STEPS}" in olga.run(*olga.command, "train.steps=41", code=2)

        for one in (bo, olga, ada):
            one.switch_on()
        friends.await_serving()
        report = friends.report()
        assert report["totals"]["outcome"] == "finished" and report["max_group_share"] <= 0.5
        assert all("Any 2 of Olga, " in one.said() for one in friends.friends)
        olga.run(*from_guide("generate"), "--max-tokens", "4")
        assert json.loads(olga.said("outputs/club-serve/gateway.json"))["model"] == "club"
        check_daily_use(ada, "outputs/joined/Ada/club-serve")
        olga.run(*from_guide("verify"))
        ada.run(*from_guide("verify"))
        lines = olga.run(*from_guide("shares")).splitlines()
        assert [sum(line.startswith(one.name) for line in lines) for one in friends.friends] == [1, 1, 1]

        def nobody_can_read_it():
            assert not (olga.folder / "my-model").exists()
            for one in friends.friends:
                assert not readable_layers(one)
                store = Store.open(str(one.site_folder / "kept.checkpoints"))
                manifest, _ = newest_good(store)
                assert (manifest.id.commit, manifest.seal.threshold, len(manifest.seal.trustees)) == (STEPS, 2, 3)
                assert len(list(one.folder.rglob("trustee.key"))) == 1

        exported = friends.export(ada, nobody_can_read_it)
        bo.shut_down()
        assert olga.process.poll() is None and ada.process.poll() is None
        olga.run("stop")
        assert (olga.process.wait(600), ada.process.wait(600)) == (130, 130)
        olga.run("reference", "--config", "my-runs/club.yaml", *TRAINING)
        reference = json.loads(olga.said("outputs/club-reference/report.json"))

    losses = [step["loss"] for step in report["steps"]]
    assert len(losses) == STEPS and losses == pytest.approx([step["loss"] for step in reference["steps"]], abs=1e-5)
    trained, base = transformers.AutoModelForCausalLM.from_pretrained(exported), load_file(source / "model.safetensors")
    for name in (f"model.layers.{layer}.mlp.up_proj.weight" for layer in range(LAYERS)):
        assert not torch.equal(trained.state_dict()[name], base[name])


def test_friends_tune_on_pairs_stop_early_and_serve_and_export_their_best_step(tmp_path, forking):
    """Their model is a mixture of experts in 4 bits, in stages of transformers' modules."""
    source = model_folder(save_tiny_model("qwen3_moe", tmp_path / "model", vocab_size=320))
    pairs = write_pairs(tmp_path / "pairs.jsonl", 16)  # a random model can only learn them by heart
    tuning = "train.objective=dpo", f"data.source={pairs}", "data.holdout=0.25", "train.validation_microbatches=4"
    with club(tmp_path, ["Olga", "Ada", "Bo"], up_mbps=20, relayed=True, variables=forking) as friends:
        olga, *guests = friends.friends
        for one in friends.friends:
            shutil.copytree(source, one.folder / "model")
        stopping = "train.steps=40", "train.patience=2", "train.validate_every=2", "checkpoint.keep_last=1"
        friends.begin(*OWN, *tuning, *stopping, "model.frozen=nf4")
        for guest in guests:
            friends.invite(guest, *OWN)
        friends.await_serving()
        report = friends.report()
        best = min(report["validation"], key=lambda point: point["loss"])["step"]
        assert report["totals"]["outcome"] == "finished" and len(report["steps"]) == best + 5
        assert report["steps"][-1]["margin"] > 0
        assert json.loads(olga.said("outputs/club-serve/report.json"))["config"]["checkpoint"]["resume_commit"] == best
        olga.run(*from_guide("generate"), "--max-tokens", "4")
        olga.run(*from_guide("verify"))
        assert f"Steps: {best}," in (friends.export(guests[0], lambda: None) / "README.md").read_text()
