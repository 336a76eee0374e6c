"""Divides the rows of tiny copies of transformers' architectures over two real ranks, and compares them with one rank.

`python -m benchmarks.families.context_parallel [model_type ...]` tries FAMILIES, or those named. One rank has been
compared with transformers by the inspection. The rows are longer than those of its trial, and have an odd length.
"""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from typing import Any
from unittest.mock import patch

import torch
import torch.distributed as dist
from rich import get_console
from torch import Tensor

from benchmarks.families.tensor_parallel import WAIT, relative_error, seeded_value, tiny_model
from benchmarks.families.tiny_models import FAMILIES
from benchmarks.local.processes import RankProcesses
from sharding.config import ModelConfig
from sharding.generic.library import quietly
from sharding.inspection.tiny_copy import first_line
from sharding.model.interface import PassContext
from sharding.model.row_keys import RowKeys
from sharding.model.stage import build_stage
from sharding.packed_rows import text_positions
from sharding.parallel.context import TokenShare
from sharding.parallel.group import ALONE, RankGroup
from sharding.plan.partition import whole_stage

DOCUMENTS = ((3, 37, 5), (45,))
TOKENS = 45
BOUND = 1e-4
"""The largest error of the loss and of any gradient, relative to its largest value."""
BLOCK = 8
"""The queries of a block of attention, so that these rows have several."""


class FamilyRank:
    """One of the two ranks."""

    def __init__(self, rank: int, rendezvous: str) -> None:
        torch.set_num_threads(1)
        dist.init_process_group("gloo", f"file://{rendezvous}", WAIT, 2, rank)
        self._group = RankGroup(rank, (1.0, 1.0))

    def describe(self, family: str, changes: dict[str, Any]) -> ModelConfig | str | None:
        """Return a family's tiny model on the first rank, or why it has none."""
        if self._group.rank:
            return None
        try:
            return tiny_model(family, **changes)
        except Exception as error:  # the common sizes do not fit every config
            return first_line(error)

    def error(self, model: ModelConfig) -> float:
        """Return the largest error. The first rank compares a pass without dropout, and the second one with it."""
        variants = [model, replace(model, dropout=True)]
        blocks = {"FEWEST_QUERIES": BLOCK, "EAGER_QUERIES": BLOCK}
        with quietly(), patch.multiple("sharding.generic.context_attention", **blocks):  # type: ignore[call-overload]
            found = [_computed(variant, self._group) for variant in variants][self._group.rank]
            wanted = _computed(variants[self._group.rank], ALONE)
        floor = 1e-2 * max(float(gradient.abs().max()) for gradient in wanted[1:])  # some are only noise
        return max(relative_error(ours, theirs, floor) for ours, theirs in zip(found, wanted, strict=True))


def _computed(model: ModelConfig, group: RankGroup) -> list[Tensor]:
    """Return the loss of a microbatch, and then each gradient. Only passes with dropout have documents."""
    assert model.generic is not None
    stage = build_stage(model, whole_stage(model), 0, values=seeded_value, context_ranks=group)
    stage.activation_checkpointing = model.dropout
    generator = torch.Generator().manual_seed(0)
    ids_BT, labels_BT = torch.randint(model.vocab_size, (2, len(DOCUMENTS), TOKENS), generator=generator)
    labels_BT[0, :30] = ~labels_BT[0, :30]
    context = PassContext(keys=RowKeys("step", range(len(DOCUMENTS))))
    if model.dropout and model.generic.can_pack:
        context = replace(context, positions=torch.from_numpy(text_positions(DOCUMENTS)), lengths=DOCUMENTS)
    if group.size > 1:
        share = TokenShare(group, TOKENS)
        context = context.divided(share)
        ids_BT = share.cut(ids_BT)
    loss = stage(ids_BT, None, labels_BT, context)
    trained = [parameter for parameter in stage.parameters() if parameter.requires_grad]
    gradients = torch.autograd.grad(loss, trained, materialize_grads=True)
    total = torch.cat([gradient.flatten() for gradient in gradients])
    if group.size > 1:
        dist.all_reduce(total)
    return [loss.detach(), *torch.split(total, [parameter.numel() for parameter in trained])]


def outcome(ranks: RankProcesses, family: str, **changes: Any) -> tuple[str, object]:
    """Return a word for what two context parallel ranks make of a family, and the details."""
    model = ranks.call("describe", family, changes)[0]
    if isinstance(model, str):
        return "not on one rank either", model
    if not model.splits_tokens:
        return "refused", ""
    errors = ranks.call("error", model)
    return "equal" if max(errors) <= BOUND else "DIFFERENT", errors


def main(families: Sequence[str]) -> None:
    """Print a line for each family, and the counts."""
    counts: Counter[str] = Counter()
    with RankProcesses(FamilyRank, (), 2) as ranks:
        for family in families or FAMILIES:
            word, details = outcome(ranks, family)
            counts[word] += 1
            get_console().print(f"{family}: {word}; {details}", markup=False, soft_wrap=True)
    get_console().print(dict(counts))


if __name__ == "__main__":
    main(sys.argv[1:])
