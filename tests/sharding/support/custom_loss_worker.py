"""Compares a custom loss over the tensor parallel ranks' slices of a head with that of the whole head."""

from __future__ import annotations

import sys

import torch
import torch.distributed as dist
from torch.nn.functional import cross_entropy

from sharding.config import ModelConfig
from sharding.model.custom_loss import CustomLoss
from sharding.model.head import Head
from sharding.parallel.group import TensorParallelGroup, copy_to_ranks
from sharding.parts import Part, using_parts
from sharding.train_config import TrainConfig
from tests.sharding.support.ranks import end_rank


def smoothed(logits, labels):
    return cross_entropy(logits, labels, label_smoothing=0.3, reduction="none")


def custom_loss():
    with using_parts({("loss", "smoothed"): lambda: Part("here", "", lambda: smoothed)}):
        return CustomLoss(TrainConfig(loss="smoothed"))


def errors(head, weight, own=slice(None), before=lambda x: x, after=lambda logits: logits):
    """Return how far the head's loss and gradients are from those of plain torch. Some labels do not count."""
    generator = torch.Generator().manual_seed(0)
    x = torch.randn(2, 23, 16, generator=generator, requires_grad=True)
    labels = torch.randint(301, (2, 23), generator=generator)
    labels[0, :9] = ~labels[0, :9]
    head.weight.data = weight.detach()[own].clone()
    head.custom_loss = custom_loss()
    found = head(before(x), labels)
    expected = smoothed(after(x @ weight.T)[labels >= 0], labels[labels >= 0]).sum() / labels.numel()
    with torch.no_grad():
        validated = head(x, labels)
    of_x, of_weight = torch.autograd.grad(found, [x, head.weight])
    wanted_x, wanted_weight = torch.autograd.grad(expected, [x, weight])
    differences = (found - expected, validated - expected, of_x - wanted_x, of_weight - wanted_weight[own])
    return [difference.abs().max().item() for difference in differences]


def whole_weight():
    return torch.randn(301, 16, generator=torch.Generator().manual_seed(1)).requires_grad_()


if __name__ == "__main__":
    rank, ranks = map(int, sys.argv[1:3])
    dist.init_process_group("gloo", f"file://{sys.argv[3]}", rank=rank, world_size=ranks)
    group = TensorParallelGroup(rank, (1.0, 2.0), dist.group.WORLD)
    ids = group.share(301)
    head = Head(ModelConfig(vocab_size=301, hidden_size=16), group)
    end_rank({"errors": errors(head, whole_weight(), slice(ids.start, ids.stop), lambda x: copy_to_ranks(x, group))})
