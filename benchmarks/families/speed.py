"""The speed of transformers' modules beside the built-in decoder: whole steps of SmolLM2-135M in three stages."""

from __future__ import annotations

import argparse
import gc
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from statistics import median

import torch

from benchmarks.families.chain import Chain, answer
from benchmarks.families.equality import SETTINGS
from benchmarks.finetune.text import MODEL
from orchestrator.config.loading import load

TOKENS = 256
KINDS = {"lora": ("model.lora_rank=16", "model.lora_alpha=8", "model.lora_targets=all-linear"), "full": ()}


def measure(folder: Path, options: argparse.Namespace) -> dict[str, float]:
    """Return the built-in decoder's processor time over the generic stage's, as medians of alternating steps."""
    figures: dict[str, float] = {}
    for kind in KINDS:
        figures |= _of_kind(kind, options.repeats)
        gc.collect()
    return {"generic_speed_ratio": min(figures[f"generic_speed_ratio_{kind}"] for kind in KINDS)} | figures


def _of_kind(kind: str, repeats: int) -> dict[str, float]:
    ids = torch.randint(1000, (1, TOKENS + 1), generator=torch.Generator().manual_seed(0))
    settings = [*SETTINGS, f"model.pretrained={MODEL}", f"train.seq_len={TOKENS}", *KINDS[kind]]
    chains = [Chain(load(None, [*settings, f"model.implementation={one}"])) for one in ("auto", "transformers")]
    ratios = _ratios([partial(chain.step, [(ids[:, :-1], ids[:, 1:])]) for chain in chains], repeats)
    figures = {f"generic_speed_ratio_{kind}": median(ratios), f"generic_speed_spread_{kind}": max(ratios) - min(ratios)}
    if kind == "lora":
        decoding = [partial(answer, chain.serving(), [1], 8) for chain in chains]
        figures["generic_decoding_ratio"] = median(_ratios(decoding, repeats))
    return figures


def _ratios(pair: Sequence[Callable[[], object]], repeats: int) -> list[float]:
    """The first calls are not counted, because they take their memory from the system."""
    return [_seconds(pair[0]) / _seconds(pair[1]) for _ in range(repeats + 1)][1:]


def _seconds(work: Callable[[], object]) -> float:
    began = time.process_time()
    work()
    return time.process_time() - began
