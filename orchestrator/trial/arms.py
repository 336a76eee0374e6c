"""The trainings of a trial: the run's settings, and the plain models that they are measured by. No torch."""

from __future__ import annotations

import math
from dataclasses import asdict, dataclass
from enum import StrEnum
from typing import Any

from actors.steps.core.setup import StepSections
from orchestrator.config.loading import load
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.trial.scale import Scale, multiple_of_8, small_model
from sharding.codecs.formats import sent_channels

RATES = {"muon": 0.09, "adamw": 0.04}
"""The peak learning rate, times the root of the width. A large model's own rate would hardly train a small one."""
MOST_MICROBATCH_TOKENS = 8192
SHAPE = ("hidden_size", "num_layers", "num_heads", "num_kv_heads", "intermediate_size")
RECIPE = ("family", "rope_theta", "norm_eps", "mask_documents")


class Role(StrEnum):
    """What a training is for."""

    PLAIN = "plain"
    RESEEDED = "reseeded"
    """The plain model with another seed, which shows how much losses differ by chance."""
    SHALLOWER = "shallower"
    LAST_STAGE = "last_stage"
    NARROWER = "narrower"
    BOUNDARIES = "boundaries"
    """The run's codec and subspace, with exact averages."""
    ROUNDS = "rounds"
    """The same with its replicas and local steps."""
    FROZEN = "frozen"
    """Only the last stage learns. A sound trial finds about that stage's share."""


@dataclass(frozen=True)
class Arm:
    """One training. Its config has no data yet."""

    role: Role
    label: str
    config: RunConfig


def check_can_try(config: RunConfig) -> None:
    """Raise ConfigError if the run cannot be scaled down."""
    if config.model.is_pretrained or config.train.objective != "next-token":
        raise ConfigError("A trial is for pre-training a new model. Try a fine-tuning with `tessera reference`.")
    if config.model.block:
        raise ConfigError(f"A trial cannot scale model.block={config.model.block} down. Try the built-in block.")
    if config.codec.overrides:
        raise ConfigError(
            "A trial has other boundaries than the run, so try one codec at a time: 'codec.overrides=[]'."
        )
    if config.layout.stages < 2:
        raise ConfigError("A trial measures what the boundaries between stages cost. Set layout.stages to 2 or more.")


def arms_of(config: RunConfig, scale: Scale, *, with_frozen: bool = False) -> list[Arm]:
    """Return the trainings of a trial. Raises ConfigError."""

    def arm(role: Role, label: str, *changes: dict[str, Any], width: int = 0, layers: int = 0) -> Arm:
        plain = _plain(config, scale, width or scale.width, layers or scale.layers)
        return Arm(role, label, load(layers=[plain, *changes]))

    last_stage = scale.layers // scale.stages
    narrower = multiple_of_8(0.7 * scale.width)
    halfway = round(math.sqrt(scale.layers * last_stage))
    boundaries = _boundaries(config, scale)
    arms = [
        arm(Role.PLAIN, "plain"),
        arm(Role.RESEEDED, "plain, another seed", {"train": {"seed": config.train.seed + 1}}),
        arm(Role.SHALLOWER, f"plain, depth {halfway}", layers=halfway),
        arm(Role.LAST_STAGE, "the last stage alone", layers=last_stage),
        arm(Role.SHALLOWER, f"plain, depth {last_stage // 2}", layers=last_stage // 2),
        arm(Role.NARROWER, f"plain, width {narrower}", width=narrower),
        arm(Role.BOUNDARIES, "the boundaries", boundaries),
    ]
    if config.averaging.has_local_steps:
        arms.append(arm(Role.ROUNDS, "boundaries and rounds", boundaries, _rounds(scale)))
    if with_frozen:
        arms.append(arm(Role.FROZEN, "early stages frozen", {"layout": boundaries["layout"]}))
    return arms


def _plain(config: RunConfig, scale: Scale, width: int, layers: int) -> dict[str, Any]:
    model = small_model(config.model, width, layers)
    optimizer = config.optimizer
    schedule = {
        "lr": RATES[optimizer.name] / math.sqrt(width) if optimizer.name in RATES else optimizer.lr,
        "schedule": "wsd",
        "schedule_start": 0,
        "warmup_steps": scale.steps // 32,
        "decay_start": scale.steps // 2,
        "min_lr_ratio": 0.0,
    }
    train = {"steps": scale.steps, "seq_len": scale.seq_len, "seed": config.train.seed, "z_loss": config.train.z_loss}
    return {
        "model": {name: getattr(model, name) for name in (*SHAPE, *RECIPE)},
        "optimizer": asdict(optimizer) | schedule,
        "layout": {"stages": 1, "replicas": 1, "max_model_share": 1.0},
        "codec": {"name": "dense"},
        "train": {**train, **_microbatches(scale, 1), "validate_every": 0},
    }


def _microbatches(scale: Scale, multiple: int) -> dict[str, int]:
    """Return the fewest microbatches that are small enough, as a multiple of a number."""
    counts = (count for count in range(multiple, scale.rows + 1, multiple) if scale.rows % count == 0)
    count = next(count for count in counts if scale.rows // count * scale.seq_len <= MOST_MICROBATCH_TOKENS)
    return {"num_microbatches": count, "microbatch_size": scale.rows // count}


def _boundaries(config: RunConfig, scale: Scale) -> dict[str, Any]:
    """The same share of the channels travels, up to a multiple of 8, and each of them has the same bits."""
    model = config.model
    codec = asdict(config.codec)
    share = (model.subspace or sent_channels(model.hidden_size, config.codec.ratio)) / model.hidden_size
    channels = scale.width if share == 1 else min(scale.width - 8, multiple_of_8(share * scale.width))
    codec["ratio"] = max(4.0, round(config.codec.ratio * share * scale.width / channels, 6))
    flows = StepSections(**StepSections.taken_from(config)).has_flowing_rounds
    return {
        "model": {"subspace": channels if model.subspace else 0},
        "layout": {"stages": scale.stages, "layers_per_stage": [scale.layers // scale.stages] * scale.stages},
        "codec": codec,
        "averaging": asdict(config.averaging) | {"flowing": flows},  # they also decide how often the codec learns
    }


def _rounds(scale: Scale) -> dict[str, Any]:
    return {"layout": {"replicas": scale.replicas}, "train": _microbatches(scale, 2 * scale.replicas)}
