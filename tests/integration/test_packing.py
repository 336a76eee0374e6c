"""Packed and trimmed microbatches have the losses of conversations that are computed one by one."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
import torch
import transformers
from hypothesis import given
from hypothesis import strategies as st

from actors.interface.counted_tokens import plain_ids
from actors.steps.pipeline.messages import Backward
from actors.steps.shared.effects import Send
from actors.steps.shared.setup import ConsensusConfig
from actors.steps.shared.shard_jobs import answers_tokens, tokens_sent
from benchmarks.cheating import checked_run
from orchestrator.config.loading import load
from orchestrator.data.best_fit import best_fit
from orchestrator.data.samples.conversations import PackedSamples, plan_conversations
from orchestrator.data.samples.source import OpenTokens
from orchestrator.run.preparation.resolve import resolve_data
from orchestrator.run.reference.training import run_reference
from sharding.config import CodecConfig
from sharding.model.interface import PassContext
from sharding.model.stage import whole_model
from tests.sharding.pretrained.models import save_model
from tests.sharding.support.engines import one_rank  # noqa: F401 (a fixture)


def conversations(lengths, seq_len):
    """Return texts whose first two tokens do not count, and their packed rows."""
    rng = np.random.default_rng(0)
    texts = [rng.integers(1, 60, length, np.int32) for length in lengths]
    for text in texts:
        text[:2] = ~text[:2]
    packed = PackedSamples(plan_conversations(np.array([[length, 2] for length in lengths]), seq_len, 0, 0, "rows"))
    return texts, np.stack([packed.train_sample(np.concatenate(texts), row) for row in range(packed.train)])


@given(st.lists(st.integers(1, 50), min_size=1, max_size=60))
def test_each_text_is_in_one_row_and_no_two_rows_would_fit_into_one(lengths):
    rows = best_fit(lengths, 50)
    filled = sorted(sum(lengths[text] for text in row) for row in rows)
    assert sorted(text for row in rows for text in row) == list(range(len(lengths)))
    assert filled[-1] <= 50 and (len(rows) == 1 or sum(filled[:2]) > 50)


@pytest.mark.parametrize("checkpointing", [False, True])
def test_packed_rows_have_the_loss_and_gradient_that_transformers_has_for_each_text(tmp_path, checkpointing):
    save_model(tmp_path, "llama 2")
    texts, rows = conversations([20, 13, 9, 3, 7, 33, 5, 11], 32)
    theirs = transformers.AutoModelForCausalLM.from_pretrained(tmp_path, dtype=torch.float32)
    wanted = 0
    for text in texts:
        ids, labels = (torch.tensor(one).long()[None] for one in (plain_ids(text), np.where(text < 0, -100, text)))
        wanted += theirs(ids, labels=labels).loss * (len(text) - 2)
    ours = whole_model(
        load(None, [f"model.pretrained={tmp_path}", "layout.stages=1", "layout.max_model_share=1"]).model, 0
    )
    ours.activation_checkpointing = checkpointing
    ids, labels = torch.tensor(plain_ids(rows[:, :-1])).long(), torch.tensor(rows[:, 1:]).long()
    loss = ours(ids, None, labels, PassContext.of(rows[:, 1:])) * labels.numel()
    (loss + wanted).backward()
    assert len(rows) == 4 and loss.item() == pytest.approx(wanted.item(), rel=1e-6)
    gradients = ours.layers["0"].attention.k.weight.grad, theirs.model.layers[0].self_attn.k_proj.weight.grad
    torch.testing.assert_close(*gradients, rtol=1e-4, atol=1e-4)
    assert (ours(ids, None, labels) * labels.numel()).item() != pytest.approx(wanted.item(), rel=1e-5)


class ShortRows(checked_run.SourceCode):
    """Packed rows, of which those of each microbatch end in another amount of padding."""

    every_token_counts = False

    def microbatch(self, step, index):
        return np.concatenate([conversations([4 + row, 3 + 7 * index], 32)[1] for row in range(2)])


@pytest.mark.slow
@pytest.mark.usefixtures("one_rank")
@pytest.mark.parametrize(("codec", "error"), [("dense", 1e-5), ("quantized", 1e-3), ("transform", 2e-2)])
def test_a_mesh_that_checks_all_work_sends_no_padding_and_has_the_losses_of_padded_rows(codec, error, monkeypatch):
    monkeypatch.setattr(checked_run, "SourceCode", ShortRows)
    monkeypatch.setattr(checked_run, "REPLICAS", 2)
    spec = checked_run.spec_of(3, 1.0, codec=CodecConfig(codec))
    spec = replace(spec, train=replace(spec.train, num_microbatches=4), consensus=ConsensusConfig(0, 1.0))
    run, lengths, steps = checked_run.CheckedRun(0, spec), set(), []

    def watch(home, effect):
        run._note(home, effect)
        if isinstance(effect, Send) and isinstance(effect.message, Backward):
            lengths.add(effect.payload[0].shape[1])

    run.watch = watch
    seen = run.play()
    assert lengths == {8, 16, 24, 32} and seen.checks and not seen.events["work-disputed"]
    if codec != "transform":  # its bits depend on the length
        monkeypatch.setattr("orchestrator.run.reference.training.trimmed_length", lambda labels: 32)
    run_reference(spec.model, spec.optimizer, spec.train, ShortRows(spec), steps.append, 1, 3, codec=spec.codec)
    losses = [run.invariants.steps[step].loss for step in range(3)]
    assert losses == pytest.approx([one.loss for one in steps[:3]], rel=error)


def test_an_epoch_of_packed_rows_has_the_same_counted_tokens_in_fewer_steps(tmp_path):
    rows = (f'{{"prompt": "{number}?", "completion": "{"ab" * (1 + number**2 % 37)}"}}' for number in range(40))
    (tmp_path / "rows.jsonl").write_text("\n".join(rows))
    settings = [f"data.source={tmp_path}/rows.jsonl", f"data.cache={tmp_path}", "train.epochs=1", "train.seq_len=256"]
    settings += ["train.microbatch_size=1", "train.num_microbatches=1", "layout.replicas=1"]
    padded, packed = (resolve_data(load(None, [*settings, f"data.packing={one}"])) for one in (False, True))

    def counted(config):
        tokens = OpenTokens(config.data, config.train)()
        ids = np.concatenate([tokens.microbatch(step, 0) for step in range(config.train.steps)])
        return sorted(ids[ids >= 0])

    assert counted(packed) == counted(padded) and packed.data.fingerprint != padded.data.fingerprint
    assert padded.train.steps == 38 > 3 * packed.train.steps


def test_a_gradient_needs_the_length_of_its_activation():
    tokens = tokens_sent((np.zeros((2, 8, 4)), np.zeros((2, 8)), np.zeros(2)))
    assert [answers_tokens((np.zeros((2, length, 4)),), tokens) for length in (8, 16)] == [True, False]
