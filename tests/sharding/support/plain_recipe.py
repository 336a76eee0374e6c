"""The recipe of the open configs as a plain loop over transformers' model. It imports nothing of Tessera."""

from __future__ import annotations

import copy
from dataclasses import dataclass
from typing import Any

import torch
from torch.nn.functional import cross_entropy
from transformers.models.qwen3.modeling_qwen3 import apply_rotary_pos_emb

END_OF_TEXT = 0
RATES = (0.005, 0.01, 0.005, 0.0)
"""Two steps of warm-up to 0.01, and a linear decay to zero."""
WEIGHT_DECAY = 0.1
EPS = 1e-4
"""With less, AdamW would turn the rounding errors of tiny gradients into whole updates."""
Z_LOSS = 0.01


@dataclass
class PlainTraining:
    """The result of the loop."""

    losses: list[float]
    attention_logits: list[float]
    """The largest one of each step's first microbatch."""
    model: Any


class Muon(torch.optim.Optimizer):
    """Muon with Moonlight's scaling. `torch.optim.Muon` orthogonalises in bf16, which is too coarse here."""

    def __init__(self, matrices: list[torch.Tensor]) -> None:
        super().__init__(matrices, {"lr": 0.0})

    @torch.no_grad()
    def step(self) -> None:
        (group,) = self.param_groups
        for matrix in group["params"]:
            momentum = self.state[matrix].setdefault("momentum", torch.zeros_like(matrix)).lerp_(matrix.grad, 0.05)
            x = matrix.grad.lerp(momentum, 0.95).double()
            x /= x.norm()
            for _ in range(5):
                gram = x @ x.T
                x = 3.4445 * x + (-4.7750 * gram + 2.0315 * gram @ gram) @ x
            matrix.mul_(1 - group["lr"] * WEIGHT_DECAY).sub_(group["lr"] * 0.2 * max(matrix.shape) ** 0.5 * x)


def optimizers(model: Any, name: str, decay_embeddings: bool) -> list[torch.optim.Optimizer]:
    """Return those of all parameters. Norms have no weight decay."""
    hidden = [one for one in model.model.layers.parameters() if one.ndim == 2]
    groups = [
        {"params": [model.lm_head.weight, *([] if name == "muon" else hidden)], "weight_decay": WEIGHT_DECAY},
        {"params": [model.model.embed_tokens.weight], "weight_decay": WEIGHT_DECAY if decay_embeddings else 0.0},
        {"params": [one for one in model.parameters() if one.ndim == 1], "weight_decay": 0.0},
    ]
    if name == "sgd":
        return [torch.optim.SGD(groups, momentum=0.9)]
    adamw = torch.optim.AdamW(groups, betas=(0.9, 0.95), eps=EPS)
    return [adamw, Muon(hidden)] if name == "muon" else [adamw]


def documents(ids_T: torch.Tensor) -> tuple[torch.Tensor, ...]:
    """Cut a row before each end-of-text token, from which the next document's first token is predicted."""
    return ids_T.tensor_split([place for place in range(1, len(ids_T)) if ids_T[place] == END_OF_TEXT])


@torch.no_grad()
def largest_attention_logit(model: Any, ids_T: torch.Tensor) -> float:
    """Return the largest input of any softmax in the attention of one document."""
    inputs = model(ids_T[None], output_hidden_states=True).hidden_states
    angles = model.model.rotary_emb(inputs[0], torch.arange(len(ids_T))[None])
    found = []
    for layer, x in zip(model.model.layers, inputs, strict=False):
        attention = layer.self_attn
        normed = layer.input_layernorm(x)
        shape = (1, len(ids_T), -1, attention.head_dim)
        q = attention.q_norm(attention.q_proj(normed).view(shape)).transpose(1, 2)
        k = attention.k_norm(attention.k_proj(normed).view(shape)).transpose(1, 2)
        q, k = apply_rotary_pos_emb(q, k, *angles)
        logits = q @ k.repeat_interleave(attention.num_key_value_groups, 1).mT * attention.scaling
        found.append(float(logits.tril().max()))
    return max(found)


def loss_of(model: Any, rows: torch.Tensor, mask_documents: bool = True) -> tuple[torch.Tensor, torch.Tensor]:
    """Return the cross-entropy of rows [B, T + 1], and all their logits. Each document has a pass of its own."""
    texts = [text for row in rows[:, :-1] for text in (documents(row) if mask_documents else [row])]
    logits = torch.cat([model(text[None]).logits[0] for text in texts])
    return cross_entropy(logits, rows[:, 1:].flatten()), logits


def train_plainly(
    initial: Any,
    samples: torch.Tensor,
    optimizer: str,
    *,
    z_loss: float = Z_LOSS,
    mask_documents: bool = True,
    decay_embeddings: bool = False,
    embedding_lr_ratio: float = 3.0,
) -> PlainTraining:
    """Train a copy of a model on samples [steps, microbatches, B, T + 1]."""
    model = copy.deepcopy(initial)
    updates = optimizers(model, optimizer, decay_embeddings)
    trained = PlainTraining([], [], model)
    for rate, microbatches in zip(RATES, samples, strict=True):
        measured = (text for row in microbatches[0] for text in documents(row[:-1]))
        trained.attention_logits.append(max(largest_attention_logit(model, text) for text in measured))
        loss, logits = loss_of(model, microbatches.flatten(0, 1), mask_documents)
        model.zero_grad()
        (loss + z_loss * logits.logsumexp(1).square().mean()).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        for update in updates:
            for group in update.param_groups:
                is_embedding = group["params"][0] is model.model.embed_tokens.weight
                group["lr"] = rate * embedding_lr_ratio if is_embedding else rate
            update.step()
        trained.losses.append(loss.item())
    return trained
