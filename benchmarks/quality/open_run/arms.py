"""The sizes of the study, and the ways of training that it compares. Does not import torch."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from functools import cache

from orchestrator.config.loading import load
from orchestrator.config.run_config import RunConfig
from orchestrator.installation.run_configs import RUN_CONFIGS
from sharding.codecs.formats import sent_channels
from sharding.codecs.learning_steps import GROWTH

OPEN_CONFIG = str(RUN_CONFIGS / "open_8b.yaml")
STAGES = 8
REPLICAS = 2
MICROBATCHES = 4
"""Those of a step in a flowing round. Each replica gets one before it has finished the step before, and one after."""
FEWEST_BYTES_RATIO = 128
"""The ratio whose bytes a token in the 8B model the arms with equal bytes send."""

SHIPPED = {
    "model": ("family", "mask_documents"),
    "train": ("z_loss",),
    "optimizer": ("name", "muon_momentum", "beta2", "schedule", "min_lr_ratio", "decay_embeddings", "weight_decay"),
}
"""The settings that all arms take from `open_8b.yaml`."""
ROUNDS = ("interval", "bits", "outer_lr", "outer_momentum", "flowing")
"""Those of its averaging."""


@cache
def shipped() -> RunConfig:
    """Return `open_8b.yaml`."""
    return load(OPEN_CONFIG)


@dataclass(frozen=True)
class Size:
    """What the trainings of one width and length have in common."""

    name: str
    """The suffix of its figures; none for the main size."""
    width: int
    lr: float
    arms: tuple[str, ...]
    """The names of the arms that are trained beside `exact`."""
    steps: int = 256
    sequences: int = 8
    """The sequences of a step, at all replicas together."""
    seq_len: int = 128
    vocab_size: int = 4096
    held_out: int = 128
    """The sequences of the last validation. Earlier ones have a quarter of them."""
    validations: int = 8
    seed: int = 1

    @property
    def equal_bytes_ratio(self) -> float:
        """The ratio at which a token takes as many bytes as in the 8B model. No ratio is below 4."""
        return max(4.0, FEWEST_BYTES_RATIO * self.width / shipped().model.hidden_size)


SHARED = ("frozen", "subspace-128")
CODECS = ("codec-equal-bytes", "codec-64", "codec-128", "subspace-equal-bytes")
SIZES = (
    Size("", 256, 0.006, (*SHARED, "half-the-tokens", *CODECS, "open", "plain")),
    Size("width_128", 128, 0.008, SHARED),
    Size("width_128_long", 128, 0.008, SHARED, steps=1024),
)


class Boundaries(StrEnum):
    """What happens between two stages."""

    DENSE = "dense"
    TRANSFORM = "transform"
    SUBSPACE = "subspace"
    """`transform` with `model.subspace`, which leaves a plain model. It sends the same channels and bytes."""


@dataclass(frozen=True)
class Arm:
    """One way to train. All arms of a size begin with the same weights, and read the same tokens in each step."""

    name: str
    boundaries: Boundaries = Boundaries.DENSE
    ratio: float | None = None
    """That of the codec; by default the one with the bytes of the 8B model."""
    has_rounds: bool = False
    """Whether replicas take the shipped flowing rounds. Otherwise, averages are exact."""
    frozen: bool = False
    """Whether only the last stage learns."""
    share_of_steps: float = 1.0

    def settings(self, size: Size) -> list[str]:
        """Return all settings of a training, except for the place of its text."""
        config = shipped()
        steps = round(self.share_of_steps * size.steps)
        microbatches = MICROBATCHES if self.has_rounds else 1
        is_coded = self.boundaries in (Boundaries.TRANSFORM, Boundaries.SUBSPACE)
        sections = SHIPPED | {"averaging": ROUNDS} if self.has_rounds else SHIPPED
        values = {
            f"{section}.{name}": getattr(getattr(config, section), name)
            for section, names in sections.items()
            for name in names
        }
        values |= {
            "averaging.growth": GROWTH,
            "codec.name": "transform" if is_coded else "dense",
            "codec.ratio": self.ratio or size.equal_bytes_ratio,
            "layout.stages": STAGES,
            "layout.replicas": REPLICAS if self.has_rounds else 1,
            "layout.max_model_share": 1,
            "model.num_layers": STAGES,
            "model.hidden_size": size.width,
            "model.intermediate_size": 2 * size.width,
            "model.num_heads": 4,
            "model.num_kv_heads": 1,
            "data.tokenizer": "bpe",
            "data.vocab_size": size.vocab_size,
            "train.steps": steps,
            "train.seq_len": size.seq_len,
            "train.seed": size.seed,
            "train.num_microbatches": microbatches,
            "train.microbatch_size": size.sequences // microbatches,
            "train.validate_every": 0,
            "optimizer.lr": size.lr,
            "optimizer.warmup_steps": steps // 16,
            "optimizer.decay_start": steps * 3 // 4,
        }
        if self.boundaries is Boundaries.SUBSPACE:
            values["model.subspace"] = sent_channels(size.width, self.ratio or size.equal_bytes_ratio)
        return [f"{key}={value}" for key, value in values.items()]


EXACT = Arm("exact")
"""What the lab would train alone."""
FROZEN = Arm("frozen", frozen=True)
"""If this control is nearly as good as `EXACT`, the task cannot judge a codec."""
HALF = Arm("half-the-tokens", share_of_steps=0.5)
"""It turns a loss into the tokens that make up for it."""
CODEC_64 = Arm("codec-64", Boundaries.TRANSFORM, 64)
CODEC_128 = Arm("codec-128", Boundaries.TRANSFORM, 128)
CODEC_EQUAL_BYTES = Arm("codec-equal-bytes", Boundaries.TRANSFORM)
SUBSPACE_EQUAL_BYTES = Arm("subspace-equal-bytes", Boundaries.SUBSPACE)
SUBSPACE_128 = Arm("subspace-128", Boundaries.SUBSPACE, 128)
PLAIN = Arm("plain", Boundaries.SUBSPACE, has_rounds=True)
"""The whole combination of `open_8b.yaml`, with the channels and bytes of the 8B model."""


def arms() -> dict[str, Arm]:
    """Return all arms by their names. `open` is the whole combination with the ratio of `open_8b.yaml`."""
    config = shipped()
    boundaries = Boundaries.SUBSPACE if config.model.subspace else Boundaries.TRANSFORM
    whole = Arm("open", boundaries, config.codec.ratio, has_rounds=True)
    codecs = (CODEC_EQUAL_BYTES, CODEC_64, CODEC_128, SUBSPACE_EQUAL_BYTES, SUBSPACE_128)
    return {arm.name: arm for arm in (EXACT, FROZEN, HALF, *codecs, whole, PLAIN)}
