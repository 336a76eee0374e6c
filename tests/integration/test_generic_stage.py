"""Whole participants whose stages are made of transformers' modules, with the features that a club uses."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from benchmarks.families import plain
from benchmarks.families.equality import IDS, relative_error
from benchmarks.preference.pairs import write_pairs
from orchestrator.artifacts.export.export import export_model
from orchestrator.artifacts.export.saved_model import open_saved_model
from orchestrator.testing.real_engine import real_engine
from sharding.model.stage import whole_model
from tests.integration.test_preference import DPO
from tests.integration.tuning import LORA, in_one_process, losses, records, resolved, spec_of, trained, world_of
from tests.orchestrator.data.chat.models import model_folder
from tests.sharding.generic.conftest import in_own_folder  # noqa: F401 (a fixture)
from tests.sharding.generic.models import write_model
from tests.sharding.support.engines import one_rank  # noqa: F401 (a fixture)
from tests.worlds.runtime.club import ClubWorld, club_spec

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_rank")]
FACTS = ("data.source=example:facts", "train.microbatch_size=1", "train.validate_every=0")


def test_preferences_with_frozen_weights_dropout_token_rows_and_checks_give_an_adapter_for_peft(capsys):
    model_folder(write_model("gemma4"))
    write_pairs(Path("rows.jsonl"), 5)
    features = ("model.frozen=int8", "model.lora_dropout=0.2", "model.trained_tokens=[4]", "consensus.check_share=1")
    config = resolved(DPO, *LORA, *features, "layout.replicas=2", "train.steps=2", "checkpoint.url=kept")
    with world_of(config) as world:
        assert losses(records(world)) == pytest.approx(losses(in_one_process(config)), abs=1e-5)
        assert not any(one.participant.context.checks.disputes for one in world.up())
    export_model(open_saved_model("kept"), Path("adapter"), adapter=True)
    export_model(open_saved_model("kept"), Path("merged"))
    ids = IDS % 8
    resolved(DPO, *LORA, "model.adapter=adapter", "model.lora_rank=61")
    (line,) = [one for one in capsys.readouterr().err.splitlines() if "tessera: warning" in one]
    assert f"model.lora_rank=61 becomes {config.model.lora_rank}," in line
    continued = whole_model(resolved(DPO, "model.adapter=adapter").model, 0)(ids)
    for theirs in (plain.with_adapter("base", Path("adapter")), plain.whole_model("merged")):
        assert relative_error(continued, plain.logits_of(theirs, ids)) < 1e-4
    assert relative_error(continued, plain.logits_of(plain.whole_model("base"), ids)) > 0.01


def test_rounded_local_steps_and_another_layout_change_all_weights_and_the_routers():
    model_folder(write_model("gpt_oss"))
    rounds = ("averaging.interval=2", "averaging.growth=0", "averaging.bits=4", "layout.replicas=2")
    trained(resolved(*FACTS, *rounds, "train.steps=2", "checkpoint.url=first"))
    trained(resolved(*FACTS, "train.steps=3", "layout.stages=3", "checkpoint.resume=first", "checkpoint.url=second"))
    export_model(open_saved_model("second"), Path("tuned"))
    before, after = load_file("base/model.safetensors"), load_file("tuned/model.safetensors")
    assert not any(torch.equal(one, after[name]) for name, one in before.items())


def test_a_boundary_of_four_residual_streams_is_calibrated_and_encoded():
    model_folder(write_model("deepseek_v4"))
    codec = ("codec.name=transform", "codec.ratio=5", "codec.calibration_tokens=300")
    config = resolved(*FACTS, *LORA, *codec, "train.steps=1")
    assert config.model.boundary_width == 4 * config.model.hidden_size and config.codec_steps.calibrating
    assert losses(trained(config)) == pytest.approx(losses(in_one_process(config)), abs=0.05)


@pytest.mark.parametrize(("family", "packs"), [("gpt_oss", True), ("qwen3_5_moe", False)])
def test_conversations_are_packed_where_the_layers_allow_it_and_else_trimmed(family, packs):
    model_folder(write_model(family))
    config = resolved(*FACTS, *LORA, "data.packing=true", "train.seq_len=256", "train.steps=1")
    assert config.data.packing == packs
    assert losses(trained(config)) == pytest.approx(losses(in_one_process(config)), abs=1e-5)


def test_a_club_goes_on_from_its_sealed_checkpoint_after_a_power_cut():
    model_folder(write_model("gpt2"))
    kept = ("train.on_stage_lost=rollback", "train.local_snapshot_interval=0")
    config, club = resolved(*FACTS, *kept), club_spec(2, 4)
    spec = replace(spec_of(config), run_id=club.run_id, mesh=club.mesh, checkpoint=replace(club.checkpoint, interval=2))
    spec = replace(spec, layout=replace(spec.layout, max_model_share=0.7))
    with ClubWorld(0, [1, 1], spec, compute_s=1.0, engine=real_engine, tokens=spec.tokens) as world:
        world.until(world.checkpoints, 600)
        for home in world.up():
            world.crash(home, machine=True)
        for home in world.homes.values():
            world.switch_on(home)
        assert losses(records(world)) == pytest.approx(losses(in_one_process(config)), abs=1e-5)
        assert world.newest.rollbacks
