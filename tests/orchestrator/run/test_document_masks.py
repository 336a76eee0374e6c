"""Every machine of a run knows where documents begin, and wrong settings of the recipe are refused."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
import torch

from orchestrator.cli.main import main
from orchestrator.config.loading import config_hash, load
from orchestrator.config.run_config import ConfigError
from orchestrator.data.samples.source import OpenTokens
from orchestrator.run.participants.run_settings import shared_settings_of
from orchestrator.run.preparation.resolve import resolve_data
from orchestrator.run.reference.training import run_reference
from orchestrator.tickets.invitations import write_invitation
from sharding.config import ModelConfig
from sharding.model.stage import whole_model
from sharding.packed_rows import TEXT_START, text_lengths

MASKED = ["model.mask_documents=true", "train.seq_len=16", "layout.stages=1", "layout.replicas=1"]


@pytest.fixture(autouse=True)
def corpus(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.chdir(tmp_path)
    Path("corpus.txt").write_text("<|endoftext|>".join(f"Baker {number} hides." for number in range(100)))


@pytest.mark.parametrize(
    ("labels", "lengths"),
    [
        ([[1, 7, 2, 3]], ((2, 2),)),
        ([[7, 7, 7, 7]], ((1, 1, 1, 1),)),
        ([[1, 2, 3, 7]], ()),
        ([[7]], ()),
        ([[1, 7, 2, 3], [1, 2, 3, 4]], ((2, 2), (4,))),
        ([[~1, 7, ~2, 3], [7, 2, 3, 4]], ((4,), (1, 3))),
        ([[7, 1, ~(2 | TEXT_START), 3]], ((3, 1),)),
    ],
    ids=["two", "only separators", "last label", "one token", "rows", "a conversation", "packed conversations"],
)
def test_a_separator_begins_a_text_except_in_conversations(labels, lengths):
    assert text_lengths(np.array(labels, np.int32), 7) == lengths


def test_the_separator_reaches_tickets_and_sites_without_the_corpus(tmp_path):
    settings = [*MASKED, "run_id=masked"]
    config = resolve_data(load(None, [*settings, "data.source=corpus.txt"]))
    assert shared_settings_of(config)["model.separator_id"] == 0
    write_invitation(config, tmp_path / "invitation", ["127.0.0.1:7000"])
    site = resolve_data(load(None, [*settings, "data.source=none", "mesh.invitation_dir=invitation"]))
    assert config_hash(site) == config_hash(config)
    assert not {"model.separator_id", "model.mask_documents"} & shared_settings_of(load(None, [])).keys()


@pytest.mark.slow
def test_token_shards_bring_their_separator():
    assert main(["tokenize", "corpus.txt", "shards", "data.tokenizer=bpe", "data.vocab_size=300"]) == 0
    config = resolve_data(load(None, [*MASKED, "data.source=shards"]))
    tokens = OpenTokens(config.data, config.train)()
    row = tokens.microbatch(0, 0)[0]
    (lengths,) = text_lengths(row[None, 1:], config.model.separator_id)
    inner = np.split(row[:-1], np.cumsum(lengths))[1:-2]
    assert inner and all(tokens.tokenizer.decode(ids[1:]).startswith("Baker") for ids in inner)


def test_ids_without_a_tokenizer_need_the_separator_named():
    (np.arange(2000, dtype="<u2") % 300).tofile("ids.bin")
    settings = [*MASKED, "data.source=ids.bin", "model.vocab_size=300"]
    with pytest.raises(ConfigError, match=r"name its id in model\.separator_id"):
        resolve_data(load(None, settings))
    with pytest.raises(ConfigError, match="the ids are 0 to 299"):
        resolve_data(load(None, [*settings, "model.separator_id=300"]))
    assert resolve_data(load(None, [*settings, "model.separator_id=299"])).model.separator_id == 299


def test_a_model_whose_separator_is_not_resolved_does_not_train_without_masks():
    model = whole_model(ModelConfig(vocab_size=8, hidden_size=8, num_layers=1, mask_documents=True), 0)
    with pytest.raises(ValueError, match=r"needs model\.separator_id"):
        model.context_of(np.ones((1, 2), np.int32))


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ("train.z_loss=-1", r"train\.z_loss"),
        ("train.z_loss=nan", r"train\.z_loss"),
        ("train.attention_logit_every=-1", r"train\.attention_logit_every"),
        ("optimizer.min_lr_ratio=-0.1", r"optimizer\.min_lr_ratio"),
        ("train.z_loss=0.1 train.objective=dpo", "is for train.objective=next-token"),
        ("model.mask_documents=true train.objective=dpo", "is for train.objective=next-token"),
    ],
)
def test_wrong_settings_are_refused(settings, message):
    with pytest.raises(ConfigError, match=message):
        load(None, settings.split())


def test_the_smallest_run_trains_with_the_whole_recipe():
    sizes = "model.hidden_size=2 model.num_heads=1 model.num_kv_heads=1 model.num_layers=1 model.intermediate_size=1 "
    sizes += "train.seq_len=2 train.steps=2 train.num_microbatches=1 train.microbatch_size=1 optimizer.warmup_steps=1"
    recipe = "model.family=qwen3 train.z_loss=1 train.attention_logit_every=1 optimizer.decay_embeddings=false "
    recipe += "optimizer.min_lr_ratio=0 optimizer.name=muon"
    config = resolve_data(load(None, [*MASKED, *sizes.split(), *recipe.split(), "data.source=corpus.txt"]))
    steps = []
    tokens = OpenTokens(config.data, config.train)()
    run_reference(config.model, config.optimizer, config.train, tokens, steps.append, torch.get_num_threads())
    assert [step.lr for step in steps[:2]] == [config.optimizer.lr, 0]
    assert np.isfinite([steps[0].loss, steps[1].loss, steps[2].validation_loss]).all()
