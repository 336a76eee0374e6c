"""What `tessera plan` predicts for the shapes of two published models on cards of 12 GB, from a config alone."""

from __future__ import annotations

import argparse
import json
from pathlib import Path
from typing import Any

from rich import get_console

from orchestrator.config.loading import load
from orchestrator.config.run_config import ConfigError
from orchestrator.planning.planner import make_plan
from orchestrator.planning.text.terminal import render_plan
from sharding.plan.presets import layer_adapters, parameter_count

_HEADS = {"num_attention_heads": 32, "head_dim": 128}
_QWEN = {"hidden_size": 2048, "num_hidden_layers": 48, "num_key_value_heads": 4, "vocab_size": 151_936}
_EXPERTS = {"num_experts": 128, "num_experts_per_tok": 8, "moe_intermediate_size": 768, "norm_topk_prob": True}
_GEMMA = {"hidden_size": 5376, "num_hidden_layers": 62, "num_key_value_heads": 16, "intermediate_size": 21_504}
SHAPES: dict[str, dict[str, Any]] = {
    "qwen3_30b_a3b": {"model_type": "qwen3_moe", **_HEADS, **_QWEN, **_EXPERTS},
    "gemma3_27b": {"model_type": "gemma3", "text_config": {**_HEADS, **_GEMMA, "sliding_window": 1024}},
}
SETTINGS = (
    *("model.lora_rank=16", "model.lora_targets=all-linear", "model.frozen=nf4", "mesh.profile=wan"),
    *("local.dtype=bf16", "local.activation_checkpointing=true"),
    *("train.seq_len=2048", "train.microbatch_size=1", "train.num_microbatches=64"),
)
MOST_CARDS = 12


def measure(folder: Path, options: argparse.Namespace) -> dict[str, float]:
    """Return the fewest RTX 3060 at 20 Mbit/s for which there is a layout, and its predicted speed."""
    figures = {}
    homes = folder / "homes.yaml"
    for name, shape in SHAPES.items():
        (folder / "config.json").write_text(json.dumps(shape))
        config = load(None, [f"model.pretrained={folder}", *SETTINGS])
        model = config.model
        added = sum(layer_adapters(model)) + model.tie_embeddings * model.vocab_size * model.hidden_size
        figures[f"billion_parameters_{name}"] = (parameter_count(model) - added) / 1e9
        for cards in range(2, MOST_CARDS + 1):
            homes.write_text(f"- {{count: {cards}, gpu: rtx-3060, up_mbps: 20, down_mbps: 100, round_trip_ms: 30}}")
            try:
                plan = make_plan(config, str(homes), 0)
            except ConfigError:
                if cards == MOST_CARDS:
                    raise
            else:
                get_console().print(render_plan(plan), highlight=False)
                figures |= {f"cards_{name}": cards, f"predicted_tokens_per_s_{name}": plan.best.tokens_per_s}
                break
    return figures
