"""Trains transformers' own model in a loop of plain torch. It imports nothing of Tessera."""

from __future__ import annotations

import torch
import transformers
from torch.nn.functional import cross_entropy

LR = 0.003
WARMUP = 4


def load(folder):
    """Load a model as its users would. Its files must have each tensor, and no other."""
    transformers.logging.disable_progress_bar()
    model, problems = transformers.AutoModelForCausalLM.from_pretrained(folder, output_loading_info=True)
    assert not any(problems.values())
    return model


def loss_of(model, ids):
    return cross_entropy(model(input_ids=ids[:, :-1], use_cache=False).logits.flatten(0, 1), ids[:, 1:].flatten())


@torch.no_grad()
def mean_loss(model, microbatches):
    return sum(loss_of(model, ids).item() for ids in microbatches) / len(microbatches)


def train(model, steps):
    """Return the cross-entropy of each step, which is a list of microbatches of token ids."""
    groups = [{"params": [one], "weight_decay": 0.1 * (one.ndim > 1)} for one in model.parameters()]
    optimizer = torch.optim.AdamW(groups, lr=LR, betas=(0.9, 0.95))
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: min(1, (step + 1) / WARMUP))
    losses = []
    for microbatches in steps:
        total = 0.0
        for ids in microbatches:
            loss = loss_of(model, ids)
            (loss / len(microbatches)).backward()
            total += loss.item()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
        losses.append(total / len(microbatches))
    return losses
