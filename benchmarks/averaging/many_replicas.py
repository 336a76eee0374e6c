"""What local steps cost with 4, 16 and 32 replicas, at the same tokens a step: `scripts/bench averaging --replicas`.

A model of 43,000 parameters reads the State of the Union addresses byte by byte. Rounds double in length up to the
interval, so 94 % of the steps or more are in full rounds. The control of each arm is exact averaging with the same
inner optimizer, at the best of its rates. The settings were chosen on seed 0, which the study does not use.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from statistics import fmean

import numpy as np
import torch

from benchmarks.averaging.stacked import Candidate, StackedReplicas
from benchmarks.quality.training import speeches
from orchestrator.config.loading import load
from orchestrator.config.run_config import RunConfig
from orchestrator.data.samples.corpus_tokens import CorpusTokens
from orchestrator.data.samples.source import OpenTokens
from orchestrator.planning.traffic_settings import MANY_REPLICAS_SETTINGS, many_replicas_settings
from orchestrator.planning.worth.prices import PRICED_INTERVAL
from orchestrator.run.preparation.resolve import resolve_data
from sharding.config import AveragingConfig
from sharding.plan.lr_schedule import learning_rate

STEPS = 511
ROWS = 96
"""Of 32 tokens each, in a step of all replicas together."""
COMMON = (
    *("model.hidden_size=32", "model.num_layers=2", "model.num_heads=2", "model.num_kv_heads=2"),
    *("model.intermediate_size=96", "layout.stages=1", "layout.max_model_share=1", "codec.name=dense"),
    *("train.seq_len=32", "train.num_microbatches=1", f"train.microbatch_size={ROWS}", f"train.steps={STEPS}"),
    *("optimizer.warmup_steps=32", "optimizer.beta2=0.99", "averaging.growth=1"),
)
HELD_OUT = 32 * ROWS
"""Rows that give the final loss."""
MORE_TOKENS = 4
"""One arm and its control have this many times the rows, to show whether larger steps forgive more."""
FLOWING_INTERVALS = (8, 16)
"""Those that are measured in flowing rounds."""
FLOWING = AveragingConfig(interval=16, bits=2, outer_lr=1.0, outer_momentum=0.7, flowing=True)
ROUNDS = ("interval", "bits", "outer_lr", "outer_momentum", "flowing")
SEEDS = (1, 2)
REPLICAS = (4, 16, 32)
CONTROL_RATES = (0.02, 0.04)

HOMES = ("optimizer.lr=0.01", "averaging.outer_lr=0.8")
"""AdamW, with the settings of `mixed_homes.yaml`."""
CHOSEN = ("optimizer.lr=0.02", *(f"{key}={value}" for key, value in MANY_REPLICAS_SETTINGS.items()))


def study_config(settings: Sequence[str], source: str = "") -> RunConfig:
    """Return the config of one training. `source`: another text than the addresses."""
    return resolve_data(load(None, [*COMMON, *settings, f"data.source={source or speeches()}"]))


def final_loss(config: RunConfig, candidate: Candidate = Candidate.NONE) -> float:
    """Train, and return the held-out loss in nats a byte."""
    tokens = OpenTokens(config.data, config.train)()
    assert isinstance(tokens, CorpusTokens)
    model = StackedReplicas(config, candidate)
    for steps in config.rounds.starting_at(0):
        for step in steps:
            rows = torch.from_numpy(tokens.microbatch(step, 0)).long()
            model.inner_step(rows, step, learning_rate(config.optimizer, step, config.train.steps))
        model.end_round(steps)
    held_out = torch.from_numpy(np.stack([tokens.validation_sample(number) for number in range(HELD_OUT)])).long()
    return fmean(map(model.loss, torch.split(held_out, ROWS)))


@dataclass(frozen=True)
class Study:
    """Trains every arm anew, once. `changes` and `candidate` apply to the arms with the chosen settings."""

    changes: Sequence[str] = ()
    candidate: Candidate = Candidate.NONE
    seeds: Sequence[int] = SEEDS
    rows: int = ROWS
    _trained: dict[tuple[tuple[str, ...], Candidate], float] = field(default_factory=dict, init=False)

    def figures(self, only_shipped: bool = False) -> dict[str, float]:
        """Return each arm's loss above that of its control."""
        torch.set_num_threads(1)
        began = time.process_time()
        exact, control = self._control("muon")
        found = {"loss_exact": exact} | self._shipped_figures(exact)
        found["loss_excess_half_the_steps"] = self._loss([*control, f"train.steps={STEPS // 2}"]) / exact - 1
        if not only_shipped:
            found |= self._other_figures(exact)
        return found | {"core_minutes": (time.process_time() - began) / 60}

    def _shipped_figures(self, exact: float) -> dict[str, float]:
        """Return the figures of flowing rounds."""
        averaging = FLOWING
        most = REPLICAS[-1]
        found = {}
        for interval in sorted({*FLOWING_INTERVALS, averaging.interval}):
            found[f"loss_excess_{most}_replicas_interval_{interval}"] = self.flowing(most, interval) / exact - 1
        for count in reversed(REPLICAS):
            found[f"loss_excess_{count}_replicas"] = self.flowing(count, averaging.interval) / exact - 1
        two, four = (self.flowing(most, averaging.interval, bits) for bits in (2, 4))
        return found | {"two_bit_loss_excess": two / four - 1}

    def _other_figures(self, exact: float) -> dict[str, float]:
        most = REPLICAS[-1]
        found = {}
        for count in reversed(REPLICAS):
            longer = self._chosen(count, PRICED_INTERVAL)
            found[f"loss_excess_{count}_replicas_interval_{PRICED_INTERVAL}"] = longer / exact - 1
        for count in REPLICAS[1:]:
            rows = [f"train.microbatch_size={self.rows // count}", "optimizer.name=muon", "optimizer.lr=0.01"]
            found[f"loss_excess_one_of_{count}_alone"] = self._loss(rows) / exact - 1
        found["loss_exact_adamw"] = adamw = self._control("adamw")[0]
        for count in reversed(REPLICAS):
            loss = self._loss([*HOMES, *_local(count, PRICED_INTERVAL)])
            found[f"loss_excess_{count}_replicas_adamw"] = loss / adamw - 1
        larger = replace(self, rows=MORE_TOKENS * self.rows)
        excess = larger.flowing(most, FLOWING.interval) / larger._control("muon")[0] - 1
        return found | {f"loss_excess_{most}_replicas_{MORE_TOKENS}x_tokens": excess}

    def flowing(self, replicas: int, interval: int, bits: int = 0) -> float:
        """Return the loss in flowing rounds, by default with the bits of `FLOWING`."""
        averaging = FLOWING
        settings = [f"averaging.{name}={getattr(averaging, name)}" for name in ROUNDS]
        settings += [f"averaging.interval={interval}", f"averaging.bits={bits or averaging.bits}"]
        return self._loss([*CHOSEN, f"layout.replicas={replicas}", *settings, *self.changes], self.candidate)

    def _control(self, optimizer: str) -> tuple[float, list[str]]:
        tried = [[f"optimizer.name={optimizer}", f"optimizer.lr={rate}"] for rate in CONTROL_RATES]
        return min((self._loss(settings), settings) for settings in tried)

    def _chosen(self, replicas: int, interval: int) -> float:
        studied = [f"{key}={value}" for key, value in many_replicas_settings(interval).items()]
        return self._loss([*CHOSEN, *studied, *_local(replicas, interval), *self.changes], self.candidate)

    def _loss(self, settings: Sequence[str], candidate: Candidate = Candidate.NONE) -> float:
        settings = [f"train.microbatch_size={self.rows}", *settings]
        last = tuple({setting.partition("=")[0]: setting for setting in settings}.values())
        if (last, candidate) not in self._trained:
            losses = [final_loss(study_config([*last, f"train.seed={seed}"]), candidate) for seed in self.seeds]
            sys.stderr.write(f"{' '.join(f'{loss:.4f}' for loss in losses)}  {' '.join(last)}\n")
            self._trained[last, candidate] = fmean(losses)
        return self._trained[last, candidate]


def _local(replicas: int, interval: int) -> list[str]:
    return [f"layout.replicas={replicas}", f"averaging.interval={interval}", "averaging.bits=4"]
