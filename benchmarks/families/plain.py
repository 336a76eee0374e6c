"""The outside reference: transformers' whole model with peft and torch's AdamW, without the model's own dropout."""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import peft
import torch
import transformers
from torch import Tensor, nn

from benchmarks.families.tiny_models import auto_class
from benchmarks.finetune.peer import Batch, train
from sharding.config import OptimizerConfig


def whole_model(source: Path | str) -> Any:
    """Load a model in fp32. Raises ValueError if its files lack a tensor, or have one that it does not know."""
    transformers.logging.disable_progress_bar()
    kind = auto_class(transformers.AutoConfig.from_pretrained(source))
    model, problems = kind.from_pretrained(source, dtype=torch.float32, output_loading_info=True)
    if any(problems.values()):
        raise ValueError(f"{source}: {problems}")
    return model


def with_adapter(source: Path | str, adapter: Path) -> Any:
    """Load a model with an adapter that can be trained."""
    with warnings.catch_warnings(action="ignore"):
        return peft.PeftModel.from_pretrained(whole_model(source), adapter, is_trainable=True).eval()


def fully_trained(source: Path | str) -> Any:
    """Load a model as a full fine-tuning takes it: with a head of its own."""
    model = whole_model(source)
    head = model.get_output_embeddings()
    head.weight = nn.Parameter(head.weight.detach().clone())
    return model


class _WithLoss(nn.Module):
    """Not every model takes labels that are shifted already."""

    def __init__(self, model: Any) -> None:
        super().__init__()
        self.model = model

    def forward(self, input_ids: Tensor, labels: Tensor, num_items_in_batch: int, **_: Any) -> Any:
        logits = self.model(input_ids=input_ids, use_cache=False).logits
        total = nn.functional.cross_entropy(logits.flatten(0, 1), labels.flatten(), reduction="sum")
        return SimpleNamespace(loss=total / num_items_in_batch)


def plain_losses(model: Any, optimizer: OptimizerConfig, steps: Sequence[Sequence[Batch]]) -> list[float]:
    """Train the model, and return the loss of each step."""
    return list(train(_WithLoss(model), optimizer, steps))


@torch.no_grad()
def logits_of(model: Any, ids: Tensor) -> Tensor:
    """Return the logits of a batch."""
    logits: Tensor = model(input_ids=ids, use_cache=False).logits
    return logits


def greedy(model: Any, prompt: Sequence[int], tokens: int) -> list[int]:
    """Return the likeliest tokens after a prompt. Each is computed from the whole text, so no cache is trusted."""
    text = list(prompt)
    for _ in range(tokens):
        text.append(int(logits_of(model, torch.tensor([text]))[0, -1].argmax()))
    return text[len(prompt) :]
