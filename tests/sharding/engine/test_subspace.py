"""With `model.subspace`, boundaries lose no channel, nothing moves what is fixed, and the export is a plain model."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pytest
import torch

from checkpoint.catalog import newest_good
from checkpoint.storage.store import Store
from orchestrator.artifacts.saved.changed_settings import changed_settings
from orchestrator.cli.main import main
from orchestrator.config.loading import load
from orchestrator.config.run_config import ConfigError
from sharding.codecs.base import Known
from sharding.codecs.boundary import build_boundary
from sharding.engine.engine import EngineSpec, StageEngine
from sharding.model.stage import build_stage, whole_model
from sharding.model.subspace import LearnedBox, fixed_channels
from sharding.plan.partition import partition
from sharding.sections import Sections
from tests.orchestrator.artifacts.export.runs import IDS, loaded, write_checkpoint

KEPT = 8
SETTINGS = f"""
    model.hidden_size=64 model.num_layers=3 model.intermediate_size=48 model.vocab_size=3000 model.subspace={KEPT}
    optimizer.decay_embeddings=false codec.name=transform codec.ratio=16 local.device=cpu
    layout.stages=2 layout.replicas=1 layout.max_model_share=1 layout.layers_per_stage=[2,1] train.seq_len=24
""".split()


def configured(*settings):
    return load(None, [*SETTINGS, *settings])


def newest(url):
    return newest_good(Store.open(url))[0]


@pytest.mark.parametrize("tokens", [1, 2, 64])
@pytest.mark.parametrize("ratio", [4, 48, 1000])
def test_the_receiver_has_the_senders_fixed_channels_also_of_a_rows_first_token(tokens, ratio):
    config = configured(f"codec.ratio={ratio}")
    rows = torch.randint(3000, (3, tokens + 1), generator=torch.Generator().manual_seed(0))
    first = build_stage(config.model, partition(config.model, 2, [2, 1])[0], 0)
    x_BTD = first(rows[:, :-1]).detach()
    codec = build_boundary(config.codec, config.model).forward
    known = Known.of(rows[:, 1:])
    received_BTD = codec.decode(codec.encode(x_BTD, known), "cpu", known)
    assert torch.equal(received_BTD[..., KEPT:], x_BTD[..., KEPT:])
    if tokens == 64 and ratio == 4:  # four bits a channel, beside the gains
        assert (received_BTD - x_BTD).norm() < 0.15 * x_BTD[..., :KEPT].norm()


def test_the_fixed_channels_tell_all_ids_apart_and_are_the_same_on_every_machine():
    signs = fixed_channels(torch.arange(3000), KEPT, 64)
    assert len(signs.unique(dim=0)) == 3000
    assert np.packbits(signs[[0, 2999]].numpy() > 0).tobytes().hex() == "aab5999cb9660d344f8b6eb4c604"


@pytest.mark.parametrize(("first", "stop"), [(0, 20), (3, 4), (6, 17), (19, 20)])
def test_a_piece_of_a_flat_matrix_has_the_fixed_places_of_the_whole(first, stop):
    box = LearnedBox(3, 2, 5)
    assert box.is_outside(first, stop).tolist() == (box.clear_outside(torch.ones(20)) == 0)[first:stop].tolist()


@pytest.mark.slow
@pytest.mark.usefixtures("one_rank")
@pytest.mark.parametrize("interval", [1, 2])
def test_no_average_changes_what_is_fixed_and_the_average_stays_as_it_came(interval):
    config = configured(f"averaging.interval={interval}", "optimizer.name=muon")
    engine = StageEngine(EngineSpec(**Sections.taken_from(config), stage=partition(config.model, 2, [2, 1])[0]))
    before = {name: values.clone() for name, values in engine.full_parameters()}
    average = np.random.default_rng(0).normal(size=engine.gradient_length).astype(np.float32)
    sent = average.copy()
    if interval == 1:
        engine.apply(average, 1.0, 0)
    else:
        engine.apply_round(average, 0, interval)
    changed = {name: values != before[name] for name, values in engine.full_parameters()}
    assert changed["embedding.weight"].any(0).tolist() == [channel < KEPT for channel in range(64)]
    for name in ("layers.0.attention.out.weight", "layers.1.ffn.down.weight"):
        assert changed[name].any(1).tolist() == [channel < KEPT for channel in range(64)]
    assert changed["layers.1.ffn.up.weight"].all()
    assert np.array_equal(average, sent)


@pytest.mark.slow
def test_the_export_needs_no_code_and_a_resume_can_only_widen_the_subspace(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    config = configured("model.vocab_size=256", "codec.ratio=128")
    model = whole_model(config.model, 0)
    write_checkpoint(config, model, 1, url="kept")
    assert main(["export", "kept", "exported"]) == 0
    assert "auto_map" not in json.loads(Path("exported/config.json").read_text())
    theirs = loaded("exported")
    assert type(theirs).__name__ == "LlamaForCausalLM"
    torch.testing.assert_close(theirs(IDS).logits, model(IDS), atol=1e-5, rtol=0)

    for wider in (0, 16):
        changes = changed_settings(newest("kept"), configured("model.vocab_size=256", f"model.subspace={wider}"))
        assert "model.subspace" in [change.setting for change in changes]
    write_checkpoint(configured("model.vocab_size=256", "model.subspace=0"), model, 1, url="free")
    with pytest.raises(ConfigError, match=r"has learned in all channels\. Set model\.subspace=0"):
        list(changed_settings(newest("free"), config))


@pytest.mark.parametrize(
    ("setting", "advice"),
    [
        ("model.subspace=12", "multiple of 8"),
        ("model.subspace=64", "below model.hidden_size"),
        ("optimizer.decay_embeddings=true", "decay_embeddings=false"),
    ],
)
def test_settings_that_do_not_fit_a_subspace_are_refused(setting, advice):
    with pytest.raises(ConfigError, match=advice):
        configured(setting)
