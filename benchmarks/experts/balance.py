"""Trains small mixtures on real text, with and without balancing, and dense models with the same active parameters.

Each training is a run of `tessera.testing.simulate` from a config.json, on the text of `scripts/bench quality`. Those
of a family begin with the same weights, and all read the same tokens.
"""

from __future__ import annotations

import argparse
import contextlib
import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean
from typing import Any

from rich.console import Console
from rich.progress import Progress

import tessera
from benchmarks.averaging.picture import line_chart
from benchmarks.averaging.study import Curve
from benchmarks.codecs.picture import picture
from benchmarks.quality.training import speeches
from sharding.zero.heap import keep_heap
from tessera.testing import simulate

STEPS = 600
LAYERS = 2
EXPERTS = 16
CHOSEN = 2
EXPERT_WIDTH = 64
RUN = (
    *("layout.stages=1", "layout.replicas=1", "layout.max_model_share=1", "local.device=cpu", "local.threads=1"),
    *("data.tokenizer=bpe", "data.vocab_size=1024", "train.seq_len=64", "train.microbatch_size=32"),
    *("train.num_microbatches=1", "train.validate_every=100", "train.local_snapshot_interval=0"),
)
_COMMON = {"hidden_size": 64, "num_hidden_layers": LAYERS, "num_attention_heads": 4, "num_key_value_heads": 4}
_ROUTED = {"moe_intermediate_size": EXPERT_WIDTH, "num_experts_per_tok": CHOSEN, "norm_topk_prob": True}
QWEN = _COMMON | _ROUTED | {"model_type": "qwen3_moe", "num_experts": EXPERTS, "head_dim": 16}
DEEPSEEK = _COMMON | _ROUTED | {"model_type": "deepseek_v3", "n_routed_experts": EXPERTS, "first_k_dense_replace": 0}
DEEPSEEK |= {"n_group": 1, "topk_group": 1, "n_shared_experts": 1, "q_lora_rank": None, "kv_lora_rank": 32}
DEEPSEEK |= {"qk_nope_head_dim": 16, "qk_rope_head_dim": 8, "v_head_dim": 16}
# A dense layer is as wide as the experts that a token passes, with DeepSeek's shared one.
DENSE_QWEN = QWEN | {"mlp_only_layers": list(range(LAYERS)), "intermediate_size": CHOSEN * EXPERT_WIDTH}
DENSE_DEEPSEEK = DEEPSEEK | {"first_k_dense_replace": LAYERS, "intermediate_size": (CHOSEN + 1) * EXPERT_WIDTH}
BLUE, ORANGE = "#0b62d6", "#d2620a"
WINDOW = 10
"""The plot shows means of this many steps."""


@dataclass(frozen=True)
class Arm:
    """One training, and its line in the plot."""

    label: str
    config: Mapping[str, Any]
    colour: str
    dashes: str = "none"
    settings: tuple[str, ...] = ()


OFF = ("model.expert_balance=0",)
ARMS = {
    "auxiliary_loss": Arm("Qwen, loss 0.1", QWEN, BLUE),
    "auxiliary_loss_0.01": Arm("Qwen, loss 0.01", QWEN, "#00806b", settings=("model.expert_balance=0.01",)),
    "auxiliary_loss_0.001": Arm("Qwen, loss 0.001", QWEN, "#8250df", settings=("model.expert_balance=0.001",)),
    "auxiliary_loss_off": Arm("Qwen, off", QWEN, BLUE, "5 3", OFF),
    "auxiliary_loss_dense": Arm("Qwen, dense", DENSE_QWEN, BLUE),
    "bias": Arm("DeepSeek, bias", DEEPSEEK, ORANGE),
    "bias_off": Arm("DeepSeek, off", DEEPSEEK, ORANGE, "5 3", OFF),
    "bias_dense": Arm("DeepSeek, dense", DENSE_DEEPSEEK, ORANGE),
}
"""0.1 is a new model's default, 0.01 the weight of Switch Transformer, and 0.001 that of Qwen3-MoE's config."""


@dataclass(frozen=True)
class Training:
    """What a training has measured."""

    loads: list[list[float]]
    """For each layer with experts and each step, the load of the busiest expert over the mean."""
    losses: Curve
    """The validation loss by the steps trained."""

    @property
    def final_load(self) -> float:
        """The mean over the last fifth of the steps, of the layer in which that is highest."""
        return max(fmean(layer[-max(1, len(layer) // 5) :]) for layer in self.loads)

    def load_curve(self) -> Curve:
        """Return the same of each `WINDOW` steps."""
        ends = range(WINDOW, len(self.loads[0]) + 1, WINDOW)
        return [(end, max(fmean(layer[end - WINDOW : end]) for layer in self.loads)) for end in ends]


def measure(folder: Path, options: argparse.Namespace) -> dict[str, float]:
    """Train all arms, write the plot, and return the figures."""
    keep_heap()
    trainings = {}
    with Progress(console=Console(stderr=True)) as progress:
        bars = {name: progress.add_task(arm.label, total=STEPS) for name, arm in ARMS.items()}
        for name, bar in bars.items():
            trainings[name] = train(ARMS[name], folder, STEPS, lambda _, bar=bar: progress.advance(bar))  # type: ignore[misc]
    options.plot.parent.mkdir(parents=True, exist_ok=True)
    options.plot.write_text(draw(trainings) + "\n")
    Console(stderr=True).print(f"Plot: {options.plot}")
    return figures_of(trainings)


def train(arm: Arm, folder: Path, steps: int, on_step: Callable[[tessera.Step], object]) -> Training:
    """Train one arm, whose files go into a folder."""
    config = folder / "config.json"
    config.write_text(json.dumps(arm.config))
    settings = [*RUN, f"model.config={config}", f"data.source={speeches()}", f"train.steps={steps}", *arm.settings]
    with contextlib.chdir(folder):
        result = simulate(None, settings, callbacks=[on_step])
    assert result.validation_loss is not None
    layers = [name for name in result.steps[0].metrics if name.startswith("expert_load/")]
    losses: Curve = [(step.number - 1, loss) for step in result.steps if (loss := step.validation_loss) is not None]
    loads = [[step.metrics[layer] for step in result.steps] for layer in layers]
    return Training(loads, [*losses, (steps, result.validation_loss)])


def figures_of(trainings: Mapping[str, Training]) -> dict[str, float]:
    """Return the loads and the validation losses. `moe_loss_over_dense` is that of the family where it is higher."""
    losses = {name: training.losses[-1][1] for name, training in trainings.items()}
    figures = {f"load_{name}": training.final_load for name, training in trainings.items() if training.loads}
    figures["moe_loss_over_dense"] = max(losses[name] / losses[f"{name}_dense"] for name in ("auxiliary_loss", "bias"))
    return figures | {f"validation_{name}": loss for name, loss in losses.items()}


def draw(trainings: Mapping[str, Training]) -> str:
    """Return a chart of the mixtures' loads, beside one of their validation losses minus the dense model's."""
    styles = {arm.label: (arm.colour, arm.dashes) for arm in ARMS.values()}
    loads: dict[str, Curve] = {}
    excess: dict[str, Curve] = {}
    for name, training in trainings.items():
        if not training.loads:
            continue
        dense = dict(trainings["bias_dense" if name.startswith("bias") else "auxiliary_loss_dense"].losses)
        loads[ARMS[name].label] = training.load_curve()
        excess[ARMS[name].label] = [(step, loss - dense[step]) for step, loss in training.losses]
    parts = line_chart(loads, styles, (56, 320), "load of the busiest expert over the mean", "steps", "{:g}".format)
    parts += line_chart(excess, styles, (520, 770), "validation loss minus the dense model's", "steps", "{:g}".format)
    return picture(parts)
