"""Many replicas of a small model in one process, with the copies of each parameter stacked into one tensor.

`tessera reference` computes replica after replica with bit-exact optimizers, which would take hours for 32 of them.
This has the same model and the same rules in batched fp32; a test compares the two. Each replica is a whole model.

Legend: R replicas, B sequences of a replica, T tokens, D width, N heads, H head size, V vocabulary.
"""

from __future__ import annotations

import math
from enum import StrEnum

import torch
from torch import Tensor
from torch.nn import functional

from actors.steps.averaging.in_process import sum_of_replicas
from actors.steps.consensus.round_trace import AveragedChunks
from orchestrator.config.run_config import RunConfig
from orchestrator.run.reference.flowing import Part, clipped_average
from sharding.codecs.gradient_layout import gradient_layout
from sharding.model.rotary import rotary_tables
from sharding.model.stage import whole_model
from sharding.optimizers.builder import uses_muon
from sharding.optimizers.exact_products import SMALLEST_NORM
from sharding.optimizers.matrix_updates import ADAMW_SIZE
from sharding.optimizers.outer import outer_step
from sharding.optimizers.stacked_muon import orthogonalized_stack
from sharding.plan.partition import partition
from sharding.plan.rounds import outer_rule

Weights = dict[str, Tensor]


class Candidate(StrEnum):
    """Changes to the end of a round that runs do not have. The study tries them."""

    NONE = "none"
    KEEP_SIZE = "keep-size"
    """A hidden matrix moves in the mean's direction, by the mean of the replicas' distances (arXiv 2604.21428)."""
    WHITEN = "whiten"
    """The mean difference of a hidden matrix is orthogonalised, and keeps its norm."""
    SHARE_MOMENTS = "share-moments"
    """The replicas also average the moments of their inner optimizers."""


class StackedReplicas:
    """The `layout.replicas` replicas of a new model, which take local steps if the config has an interval."""

    def __init__(self, config: RunConfig, candidate: Candidate = Candidate.NONE) -> None:
        self._config = config
        self._candidate = candidate
        self._count = config.layout.replicas if config.averaging.has_local_steps else 1
        named = whole_model(config.model, config.train.seed).named_parameters()
        self.common = {name: one.detach().clone() for name, one in named}
        """The weights after the last round."""
        self._own = {name: torch.stack([one] * self._count).requires_grad_() for name, one in self.common.items()}
        self._velocity = {name: torch.zeros_like(one) for name, one in self.common.items()}
        self._first = {name: torch.zeros_like(one) for name, one in self._own.items()}
        self._second = {name: torch.zeros_like(one) for name, one in self._own.items()}
        self._waiting: tuple[Weights, int, float] | None = None
        """In a flowing round: the gradients, step and rate of an inner step that is not taken yet."""
        self._layout = gradient_layout(config.model, partition(config.model, 1, [])[0])

    def inner_step(self, rows: Tensor, step: int, lr: float) -> None:
        """Let each replica learn from an equal part of the step's rows, which have T + 1 token ids each.

        In a flowing round, half of the rows meet the weights from before the last inner step, as about half of the
        8B run's microbatches do. Here their whole gradient is old, and in a run only their forward pass.
        """
        rows_RBT = rows.view(self._count, -1, rows.shape[-1])
        count = rows_RBT.shape[1]
        early = (count + step % 2) // 2 if self._waiting else 0
        self._add_gradients(rows_RBT[:, :early], early / count)
        self._take_waiting_step()
        self._add_gradients(rows_RBT[:, early:], 1 - early / count)
        self._waiting = {name: own.grad for name, own in self._own.items() if own.grad is not None}, step, lr
        for own in self._own.values():
            own.grad = None
        if not self._flows:
            self._take_waiting_step()

    @property
    def _flows(self) -> bool:
        return self._config.averaging.flowing and self._config.averaging.has_local_steps

    def _add_gradients(self, rows_RBT: Tensor, share: float) -> None:
        if share:
            torch.autograd.backward(share * self._losses(self._own, rows_RBT).sum())

    @torch.no_grad()
    def _take_waiting_step(self) -> None:
        if self._waiting is None:
            return
        gradients, step, lr = self._waiting
        self._waiting = None
        norm_R = torch.stack([gradient.flatten(1).norm(dim=1) for gradient in gradients.values()]).norm(dim=0)
        factor_R = (self._config.optimizer.max_grad_norm / (norm_R + 1e-6)).clamp(max=1)
        for name, gradient in gradients.items():
            gradient *= factor_R.view(-1, *[1] * (gradient.dim() - 1))
            self._update(name, gradient, step, lr)

    def _update(self, name: str, gradient: Tensor, step: int, lr: float) -> None:
        optimizer = self._config.optimizer
        weight = self._own[name]
        first = self._first[name]
        if weight.dim() > 2:
            weight *= 1 - lr * optimizer.weight_decay
        if uses_muon(optimizer, name, weight.shape[1:]):
            first.lerp_(gradient, 1 - optimizer.muon_momentum)
            ahead = gradient.lerp_(first, optimizer.muon_momentum)
            weight.sub_(orthogonalized_stack(ahead), alpha=lr * ADAMW_SIZE * math.sqrt(max(weight.shape[1:])))
            return
        second = self._second[name]
        first.lerp_(gradient, 1 - optimizer.beta1)
        second.mul_(optimizer.beta2).addcmul_(gradient, gradient, value=1 - optimizer.beta2)
        denominator = second.sqrt().div_(math.sqrt(1 - optimizer.beta2 ** (step + 1))).add_(optimizer.eps)
        weight.addcdiv_(first, denominator, value=-lr / (1 - optimizer.beta1 ** (step + 1)))

    @torch.no_grad()
    def end_round(self, steps: range) -> None:
        """Average how far the replicas have moved, with the rounding of `averaging.bits`, and take the outer step."""
        averaging = self._config.averaging
        self._take_waiting_step()
        if not averaging.has_local_steps:
            self.common = {name: one[0].detach() for name, one in self._own.items()}
            return
        moved = {name: self.common[name] - one for name, one in self._own.items()}
        total = self._mean(torch.cat([one.flatten(1) for one in moved.values()], dim=1), steps.start)
        means = torch.split(total, [one.numel() for one in self.common.values()])
        lr, momentum = outer_rule(averaging, len(steps))
        for (name, common), mean in zip(self.common.items(), means, strict=True):
            difference = self._difference(name, mean.view_as(common), moved[name])
            outer_step(common.view(-1), self._velocity[name].view(-1), difference.reshape(-1), lr, momentum)
            self._own[name].copy_(common)
        if self._candidate is Candidate.SHARE_MOMENTS:
            for moment in (*self._first.values(), *self._second.values()):
                moment.copy_(moment.mean(dim=0))

    def _mean(self, moved: Tensor, step: int) -> Tensor:
        """Return the rounded mean of the replicas' flat vectors. A flowing round clips them first."""
        bits = self._config.averaging.bits
        if self._flows:
            parts = {str(number): Part(vector, 1) for number, vector in enumerate(moved)}
            return clipped_average(parts, [AveragedChunks(0, 0, self._count, tuple(parts))], self._layout, bits, step)
        return torch.from_numpy(sum_of_replicas(list((moved / self._count).numpy()), bits, step, self._layout).average)

    def _difference(self, name: str, mean: Tensor, moved: Tensor) -> Tensor:
        if not name.startswith("layers.") or mean.dim() != 2:
            return mean
        if self._candidate is Candidate.KEEP_SIZE:
            return _with_norm(mean, float(moved.flatten(1).norm(dim=1).mean()))
        if self._candidate is Candidate.WHITEN:
            return _with_norm(orthogonalized_stack(mean[None])[0], float(mean.norm()))
        return mean

    @torch.no_grad()
    def loss(self, rows: Tensor) -> float:
        """Return the mean loss of the common weights on these rows."""
        return float(self._losses({name: one[None] for name, one in self.common.items()}, rows[None]))

    def _losses(self, weights: Weights, rows: Tensor) -> Tensor:
        """Return the mean loss of each replica on its rows, [R, B, T + 1]."""
        model = self._config.model
        replicas, _, length = rows.shape
        offsets_R1 = model.vocab_size * torch.arange(replicas)[:, None]
        x = functional.embedding(rows[..., :-1].flatten(1) + offsets_R1, weights["embedding.weight"].flatten(0, 1))

        def normed(name: str, x: Tensor) -> Tensor:
            return functional.rms_norm(x, x.shape[-1:], eps=model.norm_eps) * weights[f"{name}.weight"][:, None]

        def linear(name: str, x: Tensor) -> Tensor:
            return x @ weights[f"{name}.weight"].mT

        for layer in (f"layers.{number}" for number in range(model.num_layers)):
            h = normed(f"{layer}.attention_norm", x)
            q, k, v = (linear(f"{layer}.attention.{name}", h) for name in "qkv")
            x = x + linear(f"{layer}.attention.out", self._attended(q, k, v, length - 1))
            h = normed(f"{layer}.ffn_norm", x)
            gated = functional.silu(linear(f"{layer}.ffn.gate", h)) * linear(f"{layer}.ffn.up", h)
            x = x + linear(f"{layer}.ffn.down", gated)
        logits = linear("head", normed("norm", x)).flatten(0, 1)
        return functional.cross_entropy(logits, rows[..., 1:].flatten(), reduction="none").view(replicas, -1).mean(1)

    def _attended(self, q: Tensor, k: Tensor, v: Tensor, tokens: int) -> Tensor:
        model = self._config.model
        size = model.hidden_size // model.num_heads
        cos_TH, sin_TH = rotary_tables(tokens, size, model.rope_theta, q.device)
        signed_TH = torch.cat((-sin_TH[:, : size // 2], sin_TH[:, size // 2 :]), dim=-1)

        def heads(x: Tensor) -> Tensor:
            return x.view(-1, tokens, x.shape[-1] // size, size).transpose(1, 2)

        def rotated(x_BNTH: Tensor) -> Tensor:
            return x_BNTH * cos_TH + x_BNTH.roll(size // 2, dims=-1) * signed_TH

        out_BNTH = functional.scaled_dot_product_attention(
            rotated(heads(q)), rotated(heads(k)), heads(v), is_causal=True, enable_gqa=True
        )
        return out_BNTH.transpose(1, 2).reshape(q.shape)


def _with_norm(matrix: Tensor, norm: float) -> Tensor:
    return matrix * (norm / max(float(matrix.norm()), SMALLEST_NORM))
