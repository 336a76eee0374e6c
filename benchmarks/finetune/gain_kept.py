"""How much of a fine-tuning's improvement remains with the settings that are chosen for large models.

The gain is the fall of the held-out loss. Each tuned adapter is judged as after an export: on the original weights, and
without a codec. The gain kept is an arm's gain over that of the dense tuning with the same seed. All arms use the
product's boundaries and local steps, in one process as `tessera reference` does.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import fmean

import torch
from torch import Tensor
from torch.nn.functional import cross_entropy

from benchmarks.finetune.peer import their_model
from benchmarks.finetune.text import write_prose
from benchmarks.result_cache import ResultCache
from orchestrator.config.loading import load
from orchestrator.config.run_config import RunConfig
from orchestrator.data.samples.source import OpenTokens
from orchestrator.planning.traffic_settings import with_tuning_settings
from orchestrator.run.preparation.resolve import resolve_data
from orchestrator.run.reference.local_steps import ReplicatedModel
from orchestrator.run.reference.routes import regular_routes
from orchestrator.run.reference.training import train_steps, train_whole_model
from sharding.codecs.boundary import build_boundaries
from sharding.codecs.whole_model import Crossings
from sharding.model.loss import mean_cross_entropy
from sharding.model.stage import build_stage, whole_model
from sharding.plan.codec_steps import CodecSteps
from sharding.plan.partition import partition

LOCAL_STEPS = ("layout.replicas=8", "averaging.interval=16", "averaging.bits=4")
ROWS_PER_PASS = 8
"""Each pass widens all quantised weights, so single rows would be slow."""
CONTROL = "last_stage_only"
PLANNED = "8_replicas"
HIGHER_RATE = "dense_at_that_rate"
ARMS = {
    "two_stages": ("codec.name=transform", "codec.bits=3.5"),
    PLANNED: LOCAL_STEPS,
    "8_replicas_same_rate": (*LOCAL_STEPS, "averaging.growth=1"),
    "8_replicas_short_rounds": LOCAL_STEPS,
    HIGHER_RATE: (),
    "nf4": ("model.frozen=nf4",),
    CONTROL: (),
}
"""The settings in which each arm differs from the dense tuning. `PLANNED` and its control, `HIGHER_RATE`, also get the
rate and the rounds that `tessera plan` chooses for eight replicas."""
COMMON = (
    *("layout.stages=2", "layout.replicas=1", "codec.name=dense", "data.holdout=0.25", "optimizer.lr=1e-3"),
    *("model.lora_rank=16", "model.lora_alpha=8", "model.lora_targets=all-linear"),
    *(
        "train.microbatch_size=1",
        "train.num_microbatches=8",
        "train.validate_every=0",
        "train.validation_microbatches=1",
    ),
)


@dataclass(frozen=True)
class Study:
    """The sizes of the measurement."""

    model: str = "HuggingFaceTB/SmolLM2-135M-Instruct"
    settings: tuple[str, ...] = ("train.steps=32", "train.seq_len=64")
    held_out_rows: int = 48
    seeds: tuple[int, ...] = (0, 1)
    rounded: tuple[tuple[str, str], ...] = (
        ("360m", "HuggingFaceTB/SmolLM2-360M-Instruct"),
        ("1_7b", "HuggingFaceTB/SmolLM2-1.7B-Instruct"),
    )
    """The names and sources of the models whose loss in fewer bits is compared with that in bf16, untuned."""


def measure(cache: ResultCache, study: Study = Study()) -> dict[str, float]:
    """Return the figures. Each loss is kept in the cache, so that an interrupted measurement continues."""
    source = write_prose(cache.folder)

    def kept(name: str, loss: Callable[[], float]) -> float:
        return float(cache.get(name, [repr(study)], loss))

    def config(model: str, *more: str) -> RunConfig:
        given = [f"model.pretrained={model}", f"data.source={source}", *COMMON, *study.settings, *more]
        return resolve_data(load(None, given))

    def tuned(arm: str, seed: int) -> float:
        dense = config(study.model, f"train.seed={seed}")

        def loss() -> float:
            own = config(study.model, f"train.seed={seed}", *ARMS.get(arm, ()))
            if arm in (PLANNED, HIGHER_RATE):
                own = with_tuning_settings(own, replicas=8)
            adapter = {} if arm == "untuned" else _tuned_adapter(own, is_control=arm == CONTROL)
            return _held_out_loss(dense, study.held_out_rows, adapter)

        return kept(f"{arm}-{seed}", loss)

    def untuned(name: str, model: str, frozen: str) -> float:
        return kept(
            f"{name}-{frozen}", lambda: _held_out_loss(config(model, f"model.frozen={frozen}"), study.held_out_rows, {})
        )

    def by_transformers(name: str, model: str, frozen: str) -> float:
        return kept(
            f"{name}-{frozen}-transformers",
            lambda: _their_loss(config(model, f"model.frozen={frozen}"), study.held_out_rows),
        )

    gains = {arm: [tuned("untuned", seed) - tuned(arm, seed) for seed in study.seeds] for arm in ("dense", *ARMS)}
    figures = {"dense_gain": fmean(gains["dense"])}
    for arm in ARMS:
        figures |= _shares(f"gain_kept_{arm}", gains[arm], gains["dense"])
    for name, model in study.rounded:
        for frozen in ("nf4", "int8"):
            figures[f"{frozen}_loss_excess_{name}"] = untuned(name, model, frozen) / untuned(name, model, "bf16") - 1
        control = by_transformers(name, model, "nf4") / by_transformers(name, model, "bf16") - 1
        figures[f"nf4_loss_excess_{name}_in_transformers"] = control
    return figures


@torch.no_grad()
def untuned_losses(folder: Path, model: str, frozen: str, rows: int) -> Tensor:
    """Return a model's losses [rows, tokens] on the first held-out rows of `measure`, with this `model.frozen`."""
    given = [f"model.pretrained={model}", f"data.source={write_prose(folder)}", *COMMON, *Study().settings]
    config = resolve_data(load(None, [*given, f"model.frozen={frozen}"]))
    whole = whole_model(config.model, config.train.seed)
    losses = []
    for ids in torch.split(_held_out_rows(config, rows), ROWS_PER_PASS):
        flat = cross_entropy(whole(ids[:, :-1]).flatten(0, 1), ids[:, 1:].flatten(), reduction="none")
        losses.append(flat.view(len(ids), -1))
    return torch.cat(losses)


def _tuned_adapter(config: RunConfig, *, is_control: bool) -> dict[str, Tensor]:
    """Train, and return the adapter's matrices by name. In the control, only the last stage learns."""
    model = config.model
    tokens = OpenTokens(config.data, config.train)()
    if config.averaging.has_local_steps:
        replicas = ReplicatedModel(config, regular_routes(config))
        train_steps(replicas, config.optimizer, config.train, tokens, lambda step: None, CodecSteps())
        return replicas.trained_weights()
    whole = whole_model(model, config.train.seed)
    stages = partition(model, config.layout.stages)
    if is_control:
        for name, _ in build_stage(model, stages[0], 0, "meta").named_parameters():
            if "lora_" in name:
                whole.get_parameter(name).requires_grad_(False)
    crossings = Crossings(whole, stages, build_boundaries(config.codec, model, len(stages)))
    train_whole_model(whole, config.optimizer, config.train, tokens, lambda step: None, expect=crossings.expect)
    return {name: one.detach() for name, one in whole.named_parameters() if one.requires_grad}


@torch.no_grad()
def _held_out_loss(config: RunConfig, rows: int, adapter: dict[str, Tensor]) -> float:
    whole = whole_model(config.model, config.train.seed)
    for name, values in adapter.items():
        whole.get_parameter(name).copy_(values)
    return _mean_loss(whole, _held_out_rows(config, rows))


@torch.no_grad()
def _their_loss(config: RunConfig, rows: int) -> float:
    """Return the held-out loss of transformers' model, which bitsandbytes itself quantises for nf4."""
    four_bits = {"bnb_4bit_quant_type": "nf4"} if config.model.frozen == "nf4" else None
    theirs = their_model(config.model.pretrained, four_bits)
    return _mean_loss(lambda ids: theirs(ids, use_cache=False).logits, _held_out_rows(config, rows))


def _held_out_rows(config: RunConfig, rows: int) -> Tensor:
    tokens = OpenTokens(config.data, replace(config.train, validation_microbatches=rows))()
    if tokens.description.validation_windows < rows:
        raise ValueError(f"The held-out text has fewer than {rows} rows.")
    return torch.cat([torch.from_numpy(tokens.validation(index)).long() for index in range(rows)])


def _mean_loss(logits_of: Callable[[Tensor], Tensor], rows: Tensor) -> float:
    passes = torch.split(rows, ROWS_PER_PASS)
    losses = [float(mean_cross_entropy(logits_of(ids[:, :-1]), ids[:, 1:])) for ids in passes]
    return fmean(losses, weights=[len(ids) for ids in passes])


def _shares(name: str, gains: Sequence[float], dense: Sequence[float]) -> dict[str, float]:
    """Return the mean over the seeds, and the difference between the highest and the lowest."""
    shares = [one / whole if whole > 0 else math.nan for one, whole in zip(gains, dense, strict=True)]
    return {name: fmean(shares), f"{name}_range": max(shares) - min(shares)}
