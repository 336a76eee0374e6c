"""The recipe of the open configs trains as transformers' model does."""

from __future__ import annotations

import subprocess
import sys
from functools import cache
from pathlib import Path

import numpy as np
import pytest
import torch

from orchestrator.cli.main import main
from orchestrator.config.loading import load
from orchestrator.data.samples.source import OpenTokens
from orchestrator.run.preparation.resolve import resolve_data
from orchestrator.run.reference.local_steps import ReplicatedModel
from orchestrator.run.reference.routes import regular_routes
from orchestrator.run.reference.training import train_steps, train_whole_model
from sharding.model.stage import build_stage, whole_model
from sharding.plan.partition import whole_stage
from sharding.sections import Sections
from tests.orchestrator.artifacts.export.runs import IDS, loaded, write_checkpoint
from tests.sharding.support.plain_recipe import EPS, RATES, Z_LOSS, loss_of, train_plainly
from tests.sharding.support.ranks import ROOT
from tests.sharding.support.recipe_worker import Trained, train_stages

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_rank")]
SETTINGS = f"""
    model.family=qwen3 model.mask_documents=true train.z_loss={Z_LOSS} train.attention_logit_every=1
    optimizer.decay_embeddings=false optimizer.schedule=wsd optimizer.decay_start=2 optimizer.min_lr_ratio=0
    optimizer.lr=0.01 optimizer.warmup_steps=2 optimizer.eps={EPS} optimizer.momentum=0.9 optimizer.embedding_lr_ratio=3
    model.hidden_size=32 model.num_layers=2 model.intermediate_size=48 codec.name=dense local.device=cpu
    layout.stages=2 layout.replicas=1 layout.max_model_share=1 train.steps={len(RATES)} train.num_microbatches=2
    train.microbatch_size=2 train.seq_len=23 train.validation_microbatches=1 train.validate_every=100
""".split()
TWO_BY_TWO = ["local.tensor_parallel=2", "local.data_parallel=2"]
LAYOUTS = {
    "adamw": [*TWO_BY_TWO, "local.zero_stage=1", "local.sequence_parallel=true"],
    "sgd": [*TWO_BY_TWO, "local.zero_stage=2"],
    "muon": [*TWO_BY_TWO, "local.zero_stage=3", "local.activation_checkpointing=true"],
}
"""Four ranks for each optimizer."""


class Comparison:
    """The corpus, the samples and the initial weights that all trainings share."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        texts = (f"Baker {number}" + " hides" * (number % 4) for number in range(300))
        (folder / "corpus.txt").write_text("<|endoftext|>".join(texts))
        config = self.config("adamw")
        self.tokens = OpenTokens(config.data, config.train)()
        self.samples = np.array([[self.tokens.microbatch(step, one) for one in (0, 1)] for step in range(len(RATES))])
        self._exports = 0
        self.initial = self.exported(dict(whole_model(config.model, 0).named_parameters()))
        self.plain = cache(self._plain)

    def config(self, optimizer: str, *settings: str):
        data = [f"data.source={self._folder / 'corpus.txt'}", f"data.cache={self._folder / 'cache'}"]
        return resolve_data(load(None, [*SETTINGS, *data, f"optimizer.name={optimizer}", *settings]))

    def _plain(self, optimizer: str, **changes):
        samples = torch.from_numpy(self.samples).long()
        return train_plainly(self.initial, samples, optimizer, **changes)

    def exported(self, weights):
        """Return the model that transformers loads from `tessera export`."""
        config = self.config("adamw")
        self._exports += 1
        kept = str(self._folder / f"kept-{self._exports}")
        model = build_stage(config.model, whole_stage(config.model), 0, values=lambda name, _: weights[name].detach())
        write_checkpoint(config, model, 1, url=kept)
        assert main(["export", kept, f"{kept}-exported"]) == 0
        theirs = loaded(f"{kept}-exported")
        assert type(theirs).__name__ == "Qwen3ForCausalLM"
        torch.testing.assert_close(theirs(IDS).logits, model(IDS), atol=1e-5, rtol=0)
        return theirs

    def assert_plain(self, trained: Trained, optimizer: str) -> None:
        plain = self.plain(optimizer)
        assert trained.losses == pytest.approx(plain.losses, abs=1e-5)
        assert trained.attention_logits == pytest.approx(plain.attention_logits, rel=1e-5)
        assert distance(self.exported(trained.weights), plain.model) < 1e-5


def distance(model, other) -> float:
    """Return the largest difference of any weight."""
    return max((one - two).abs().max().item() for one, two in zip(model.parameters(), other.parameters(), strict=True))


def trained_by(steps, weights) -> Trained:
    return Trained([step.loss for step in steps[:-1]], [step.max_attention_logit for step in steps[:-1]], weights)


@pytest.fixture(scope="module")
def comparison(tmp_path_factory):
    folder = tmp_path_factory.mktemp("recipe")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_STATE_HOME", str(folder / "state"))
        yield Comparison(folder)


@pytest.fixture(scope="module")
def of_four_ranks(comparison, tmp_path_factory):
    folder = tmp_path_factory.mktemp("ranks")
    cases = {name: Sections.taken_from(comparison.config(name, *local)) for name, local in LAYOUTS.items()}
    torch.save({"samples": comparison.samples, "cases": cases}, folder / "given.pt")
    command = [sys.executable, "-m", "tests.sharding.support.recipe_worker", str(folder)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr[-3000:]
    return torch.load(folder / "trained.pt")


@pytest.mark.parametrize("optimizer", LAYOUTS)
def test_stages_with_tensor_parallelism_and_zero_equal_the_plain_loop(optimizer, comparison, of_four_ranks):
    comparison.assert_plain(Trained(**of_four_ranks[optimizer]), optimizer)


def test_stages_of_one_rank_equal_the_plain_loop(comparison):
    sections = Sections.taken_from(comparison.config("muon"))
    comparison.assert_plain(train_stages(sections, comparison.samples), "muon")


def test_the_reference_equals_the_plain_loop_and_validates_with_the_same_masks(comparison):
    config = comparison.config("adamw")
    whole = whole_model(config.model, 0)
    steps = []
    train_whole_model(whole, config.optimizer, config.train, comparison.tokens, steps.append)
    comparison.assert_plain(trained_by(steps, dict(whole.named_parameters())), "adamw")
    held_out = torch.from_numpy(comparison.tokens.validation(0)).long()
    assert steps[0].validation_loss == pytest.approx(loss_of(comparison.initial, held_out)[0].item(), abs=1e-5)


def test_the_reference_of_local_steps_equals_the_plain_loop(comparison):
    """A single replica whose rounds end with their own weights takes plain steps, if no stage clips by itself."""
    outer = ("averaging.interval=2", "averaging.growth=0", "averaging.outer_lr=1", "averaging.outer_momentum=0")
    config = comparison.config("adamw", *outer, "layout.stages=1", "optimizer.beta2=0.95")
    learner = ReplicatedModel(config, regular_routes(config))
    steps = []
    train_steps(learner, config.optimizer, config.train, comparison.tokens, steps.append, config.codec_steps)
    plain = comparison.plain("adamw")
    trained = trained_by(steps, learner.trained_weights())
    assert trained.losses == pytest.approx(plain.losses, abs=1e-5)
    of_rounds = [max(plain.attention_logits[:2]), max(plain.attention_logits[2:])]
    assert trained.attention_logits[1::2] == pytest.approx(of_rounds, rel=1e-5)
    assert distance(comparison.exported(trained.weights), plain.model) < 1e-5


@pytest.mark.parametrize(
    "change",
    [{"z_loss": 0.0}, {"mask_documents": False}, {"decay_embeddings": True}, {"embedding_lr_ratio": 1.0}],
    ids=str,
)
def test_the_comparison_would_notice_a_missing_part(change, comparison):
    assert distance(comparison.plain("adamw", **change).model, comparison.plain("adamw").model) > 1e-3
