"""The tensors of one stage, passed on as chunks, give the shards what the model's own files give them."""

from __future__ import annotations

import asyncio
import shutil
from dataclasses import replace
from pathlib import Path

import pytest
import torch

from actors.shards.stage_weights import StageWeights
from actors.shards.storage.frozen_weights import KeptWeights, WeightChunks
from actors.steps.shared.effects import KeepWeights, StoreWeights
from sharding.model.initial_values import InitialValues
from sharding.model.stage import build_stage
from sharding.pretrained.files import WeightFiles
from sharding.pretrained.stage_tensors import stage_files
from tests.sharding.pretrained.models import model_config, save_model
from tests.worlds.runtime.numpy_model import base_spec

pytestmark = pytest.mark.slow


def built(spec):
    values = InitialValues(spec.model, 0)
    stage = build_stage(spec.model, spec.stage, 0, values=values)
    return values.frozen_hash(), {name: one.tolist() for name, one in stage.named_parameters()}


@pytest.mark.parametrize("family", ["smollm2", "qwen2.5", "qwen3"])
def test_fetched_weights_build_the_same_stage_and_are_deleted_at_a_move(tmp_path, family):
    source = save_model(tmp_path / "model", family, torch.bfloat16, "10KB", vocab_size=321, hidden_size=36, head_dim=6)
    run = replace(base_spec(2, 1), model=model_config(source, lora_rank=2), folder=str(tmp_path / "guest"))
    files = WeightFiles.of(source, "")
    for provider in (run.serving(0), run.serving(1)):
        names = stage_files(run.model, provider.stage, files)
        assert len(names) < len(files.names)
        chunks = WeightChunks(provider, [files.path(name) for name in names])
        offer, guest = chunks.offer, replace(provider, model=replace(run.model, pretrained=""))
        assert set(offer.types) == {"BF16"} and len(offer.chunks) == 1
        kept = KeptWeights(guest)
        kept.store(StoreWeights(offer.digest, offer.types, 0, 0, chunks.read(0)))
        kept.keep(KeepWeights(offer.digest, offer.types))
        weights = StageWeights(guest, pytest.fail, pytest.fail)
        assert built(asyncio.run(weights.frozen()).spec) == built(provider)
        weights.close()
        assert not list(Path(run.folder).rglob("*.safetensors"))


def test_a_copy_with_another_hash_is_not_used(tmp_path):
    source = save_model(tmp_path / "model", "smollm2")
    spec = replace(base_spec(2, 1), model=model_config(source), folder=str(tmp_path)).serving(0)
    shutil.rmtree(source)
    save_model(tmp_path / "model", "smollm2", torch.bfloat16)
    told = []
    prepared = asyncio.run(StageWeights(spec, pytest.fail, told.append).trained(initial=True, required=False))
    assert not prepared.initial and not prepared.spec.model.pretrained and prepared.spec.model.is_pretrained
    assert "is not the file that the run has started from" in told[0].sentence
