"""The small model that stands in for a run's, and how long it trains. Does not import torch."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from statistics import median_high

from orchestrator.config.run_config import RunConfig
from sharding.config import AveragingConfig, ModelConfig
from sharding.plan.presets import block_parameters
from sharding.plan.rounds import Rounds

WIDTHS = (32, 48, 64, 96, 128, 192, 256, 384, 512, 768)
TOKENS_PER_PARAMETER = 15
"""With fewer, small models are as good as large ones, and a hollow model looks sound."""
BLOCKS_PER_STAGE = 2
CHANNELS_PER_STAGE = 16
"""A narrow model gains nothing from many blocks, so it gets one stage for this many channels at most."""
IDS_PER_CHANNEL = 8
FEWEST_IDS = 512
MOST_STAGES = 32
MOST_REPLICAS = 64
OPEN_REPLICAS = 8
"""The replicas of an open run that sets no limit to its contributors."""
STEPS = 1024
"""The batch is chosen for about this many steps, which are enough for many rounds."""
MOST_STEP_TOKENS = 1 << 18


@dataclass(frozen=True)
class Scale:
    """What all trainings of a trial have in common."""

    width: int
    layers: int
    stages: int
    replicas: int
    vocab_size: int
    seq_len: int
    rows: int
    """The sequences of a step, at all replicas together."""
    steps: int

    @property
    def tokens(self) -> int:
        """The tokens that each model trains on."""
        return self.steps * self.rows * self.seq_len


def scale_of(config: RunConfig, width: int, stages: int = 0, replicas: int = 0) -> Scale:
    """Return the trial of a config at a width. With 0, the stages and the replicas follow from the config."""
    stages = stages or max(2, min(config.layout.stages, width // CHANNELS_PER_STAGE))
    replicas = replicas or min(MOST_REPLICAS, run_replicas(config))
    useful_layers = min(config.model.num_layers, BLOCKS_PER_STAGE * width // CHANNELS_PER_STAGE)
    layers = stages * max(BLOCKS_PER_STAGE, useful_layers // stages)
    seq_len = min(config.train.seq_len, max(64, 2 * width // 64 * 64))
    tokens = TOKENS_PER_PARAMETER * size_of(small_model(config.model, width, layers))
    in_flight = 2 * replicas  # in a flowing round, a replica has one microbatch before its inner step, and one after
    rows = in_flight * math.ceil(min(tokens / STEPS, MOST_STEP_TOKENS) / seq_len / in_flight)
    vocab_size = max(FEWEST_IDS, IDS_PER_CHANNEL * width)
    return Scale(width, layers, stages, replicas, vocab_size, seq_len, rows, math.ceil(tokens / rows / seq_len))


def run_replicas(config: RunConfig) -> int:
    """Return the replicas of a stage. In an open run, they are the contributors that it takes."""
    layout = config.layout
    open_stages = layout.stages - len(layout.reserved)
    if not layout.reserved or not open_stages:
        return layout.replicas
    return max(layout.replicas, math.ceil(config.public.max_contributors / open_stages) or OPEN_REPLICAS)


def trained_interval(averaging: AveragingConfig, steps: int) -> int:
    """Return the longest interval, up to the configured one, whose full rounds have half of these steps or more.

    Rounds grow with the steps before them, so a short training never reaches a long interval.
    """
    lengths = [len(round_) for round_ in Rounds(averaging, steps).starting_at(0) for _ in round_]
    return min(averaging.interval, max(2, median_high(lengths)))


def small_model(model: ModelConfig, width: int, layers: int) -> ModelConfig:
    """Return a plain model with the proportions of another. The width is a multiple of 8."""
    usual_head = 16 if width < 128 else 32
    heads = next(count for count in range(max(2, width // usual_head), 0, -1) if width % (2 * count) == 0)
    fewest_kv_heads = min(heads, model.num_kv_heads)  # the same share of a few small heads would starve attention
    return replace(
        model,
        hidden_size=width,
        num_layers=layers,
        num_heads=heads,
        num_kv_heads=next(count for count in range(fewest_kv_heads, heads + 1) if heads % count == 0),
        head_dim=0,
        intermediate_size=multiple_of_8(width * model.intermediate_size / model.hidden_size),
        codec_ends="",
    )


def size_of(model: ModelConfig) -> int:
    """Return the parameters of blocks and codec. In a small model, embedding and head would hide their worth."""
    ends = model.ends
    of_codec = 0 if ends is None else len(ends.layers) * (sum(ends.sender) + sum(ends.receiver))
    return model.num_layers * block_parameters(model) + of_codec


def multiple_of_8(channels: float) -> int:
    """Return the nearest one above 0."""
    return 8 * max(1, round(channels / 8))
