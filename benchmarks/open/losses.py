"""What flowing rounds cost in held-out loss, with the real engine in virtual time."""

from __future__ import annotations

import random
import sys
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, replace
from statistics import fmean
from typing import Any

import numpy as np
import torch

from actors.interface.spec import ParticipantSpec
from actors.steps.pipeline.messages import Backward, Forward
from benchmarks.cheating.checked_run import MODEL, SourceCode
from benchmarks.open.engine_world import OpenEngineWorld, open_spec
from orchestrator.config.loading import load
from orchestrator.environment.installation.run_configs import RUN_CONFIGS
from orchestrator.run.participants.specs import participant_spec
from orchestrator.testing.faults import WorldFault
from orchestrator.testing.home import Home
from sharding.codecs.base import Array
from sharding.codecs.whole_model import Crossings
from sharding.engine.engine import StageEngine
from sharding.engine.spec import EngineSpec
from sharding.model.stage import whole_model
from sharding.plan.partition import trained_parameters
from tests.worlds.runtime.faults import begin

SEEDS = (1, 2)
STEPS = 96
COUNTED = 19
"""The microbatches that count in each step. A run that drops one of them plans 20."""
CONTRIBUTORS = 6
CHURNING = 4
HELD_OUT = 512
"""Microbatches, which are 32,768 tokens."""
PROMPT = b"    def __init__(self, "


@dataclass(frozen=True)
class Variant:
    """How a run differs from one with exact rounds and honest members."""

    flowing: bool = False
    drops: bool = False
    factor: float = 1.0
    """One contributor multiplies its part of each average by this."""
    seeds: tuple[int, ...] = SEEDS


VARIANTS = {
    "flowing": Variant(flowing=True, drops=True),
    "spoiled": Variant(flowing=True, factor=-6.0),
    "unclipped": Variant(factor=-6.0, seeds=SEEDS[:1]),  # the control
}


@dataclass(frozen=True)
class Trained:
    """The result of one run."""

    loss: float
    tokens: int
    dropped_tokens: int
    out_for_losses: int
    sample: str


class SpoilingEngine(StageEngine):
    """Computes honestly, and multiplies its part of each average."""

    def __init__(self, spec: EngineSpec, factor: float) -> None:
        super().__init__(spec)
        self._factor = factor

    def export_round(self, step: int, length: int, out: Array | None = None) -> Array:
        """The codecs' sums stay true, since wrong ones would only keep the codecs from learning."""
        part = super().export_round(step, length, out)
        part[: trained_parameters(self.spec.model, self.spec.stage)] *= self._factor
        return part


def train(variant: Variant, seed: int, steps: int = STEPS) -> Trained:
    """Train two stages, of which the first has eight replicas."""
    size = COUNTED + variant.drops
    spec = open_spec(2, steps, size, flowing=variant.flowing, seed=seed)

    def engine(own: ParticipantSpec, settings: EngineSpec) -> StageEngine:
        return SpoilingEngine(settings, variant.factor) if own.name == "c0" else StageEngine(settings)

    def loses(sender: Home, message: Forward | Backward) -> bool:
        place, index = divmod(message.index, size)
        return variant.drops and index == random.Random(f"{seed}/{message.step_id}/{place}").randrange(size)

    with OpenEngineWorld(seed, spec, CONTRIBUTORS, engine) as world:
        world.loses = loses
        world.finish()
        return Trained(
            _held_out_loss(world.engines(), SourceCode(spec).held_out(HELD_OUT)),
            sum(record.tokens for record in world.rounds),
            sum(record.dropped_tokens for record in world.rounds),
            len(world.out_for_losses),
            _sample(world),
        )


def _held_out_loss(engines: Sequence[StageEngine], rows: Array) -> float:
    """Return the loss through the codecs, as a validation of the run has it."""
    losses = []
    for batch in np.split(rows, len(rows) // 16):
        x: Any = batch[:, :-1]
        for engine in engines[:-1]:
            x = engine.forward((0, 0), x, False, batch[:, 1:])
        losses.append(engines[-1].evaluate(x, batch[:, 1:]))
    return fmean(losses)


@torch.no_grad()
def _sample(world: OpenEngineWorld) -> str:
    """Return what the model writes, sampled without a temperature."""
    model = whole_model(world.spec.model, 0)
    model.load_state_dict(world.weights())
    engines = world.engines()
    # The model has learned to work through its codec.
    Crossings(model, [engine.spec.stage for engine in engines], [engine._codecs.after for engine in engines[:-1]])
    generator = torch.Generator().manual_seed(0)
    ids = list(PROMPT)
    for _ in range(100):
        logits = model(torch.tensor([ids[-world.spec.train.seq_len :]]))[0, -1]
        ids.append(int(torch.multinomial(logits.softmax(-1), 1, generator=generator)))
    return bytes(ids).decode()


@dataclass(frozen=True)
class Churned:
    """A run of the shipped small config."""

    loss: float
    tokens: int
    learning_rounds: int
    """The rounds from which its codec has learned."""
    sample: str


def small_spec(seed: int, microbatches: int, settings: Sequence[str] = ()) -> ParticipantSpec:
    """Return `open_small.yaml` on the text of these worlds, without its checkpoints."""
    given = [f"train.seed={seed}", f"train.num_microbatches={microbatches}", "train.validate_every=0", *settings]
    text = [f"model.vocab_size={MODEL.vocab_size}", "model.separator_id=0"]
    shipped = participant_spec(load(str(RUN_CONFIGS / "open_small.yaml"), [*given, *text]), "", 0, 0)
    sections = ("model", "layout", "codec", "averaging", "consensus", "train", "optimizer")
    return replace(open_spec(2, 1, 1), **{name: getattr(shipped, name) for name in sections})


def train_small(spec: ParticipantSpec, *, churns: bool) -> Churned:
    """With `churns`, the oldest contributor vanishes in the last step of each round, and another comes."""
    with OpenEngineWorld(spec.train.seed, spec, CHURNING) as world:
        homes = deque(world.named(f"c{number}") for number in range(CHURNING))
        for number, first in enumerate(range(0, spec.train.steps * churns, spec.averaging.interval), 1):
            world.reach(first + spec.averaging.interval - 1)
            begin(world, WorldFault(world.now, "kill-machine", (homes.popleft().name,), 0.0))
            homes.append(world.contribute())
            world.commit(number)
        world.finish()
        return Churned(
            _held_out_loss(world.engines(), SourceCode(spec).held_out(HELD_OUT // 2)),
            sum(record.tokens for record in world.rounds),
            sum(record.codec_learned for record in world.rounds),
            _sample(world),
        )


def churn_figures(seeds: Sequence[int] = SEEDS) -> dict[str, float]:
    """Compare a calm run with one that plans two more microbatches a step, which is about what its churn drops."""
    pairs = []
    for seed in seeds:
        calm = train_small(small_spec(seed, 12), churns=False)
        churned = train_small(small_spec(seed, 14), churns=True)
        sys.stderr.write(f"calm: {calm}\nchurn: {churned}\n")
        pairs.append((churned, calm))
    return {
        "calm_loss": fmean(calm.loss for _, calm in pairs),
        "churn_loss_excess": fmean(churned.loss / calm.loss - 1 for churned, calm in pairs),
        "churn_token_ratio": fmean(churned.tokens / calm.tokens for churned, calm in pairs),
        "churn_learning_share": fmean(churned.learning_rounds / calm.learning_rounds for churned, calm in pairs),
    }


def figures() -> dict[str, float]:
    """Return each variant's held-out loss over that of exact rounds, less 1, as the mean of the seeds."""
    runs: dict[str, list[Trained]] = {}
    for name, variant in {"exact": Variant(), **VARIANTS}.items():
        runs[name] = [train(variant, seed) for seed in variant.seeds]
        sys.stderr.writelines(f"{name}: {run}\n" for run in runs[name])
    exact = runs.pop("exact")
    found = {"exact_loss": fmean(run.loss for run in exact)}
    for name, trained in runs.items():
        pairs = list(zip(trained, exact, strict=False))
        found[f"{name}_loss_excess"] = fmean(run.loss / plain.loss - 1 for run, plain in pairs)
        found[f"{name}_token_ratio"] = fmean(run.tokens / plain.tokens for run, plain in pairs)
    found["dropped_share"] = fmean(run.dropped_tokens / (run.tokens + run.dropped_tokens) for run in runs["flowing"])
    return found | churn_figures()
