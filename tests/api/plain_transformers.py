"""Trains transformers' own model in a loop of plain torch. It imports nothing of Tessera."""

from __future__ import annotations

import torch
import transformers
from torch.nn.functional import cross_entropy

LR = 0.003
WARMUP = 4
BIAS_RATE = 0.001
"""That of DeepSeek-V3's paper."""
BALANCE_WEIGHT = 0.1
"""The manual's default for a new model."""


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


def loads_of(logits, chosen):
    return torch.bincount(chosen.flatten(), minlength=logits.shape[1])


def switch_loss(logits, chosen):
    """Return E * sum_e f_e * P_e of one layer's logits [N, E] and chosen experts [N, K]."""
    return logits.shape[1] * (loads_of(logits, chosen) / len(logits) * logits.softmax(1).mean(0)).sum()


def train(model, steps):
    """Return the cross-entropy of each step, which is a list of microbatches of token ids."""
    routers = [one for one in model.modules() if type(one).__name__.endswith("Router")]
    biased = [one for one in routers if hasattr(one, "e_score_correction_bias")]
    routed = {}
    for router in routers:
        router.register_forward_hook(lambda module, _, given: routed.update({module: (given[0], given[2])}))
    groups = [{"params": [one], "weight_decay": 0.1 * (one.ndim > 1)} for one in model.parameters()]
    optimizer = torch.optim.AdamW(groups, lr=LR, betas=(0.9, 0.95))
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: min(1, (step + 1) / WARMUP))
    losses = []
    for microbatches in steps:
        total = 0.0
        loads = dict.fromkeys(biased, 0)
        for ids in microbatches:
            loss = loss_of(model, ids)
            total += loss.item()
            for router in biased:
                loads[router] += loads_of(*routed[router])
            if routers and not biased:
                balance = sum(switch_loss(*routed[router]) for router in routers) / len(routers)
                loss = loss + BALANCE_WEIGHT * balance
            (loss / len(microbatches)).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
        for router, counts in loads.items():
            router.e_score_correction_bias += BIAS_RATE * torch.sign(counts.float().mean() - counts)
        losses.append(total / len(microbatches))
    return losses
