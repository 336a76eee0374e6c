"""Splits tiny copies of transformers' architectures over real ranks, and compares them with one rank.

`python -m benchmarks.families.tensor_parallel [model_type ...]` tries all causal language models that have a
`base_model_tp_plan`, or those named. One rank has been compared with transformers by the inspection.
"""

from __future__ import annotations

import json
import sys
import zlib
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import timedelta
from itertools import pairwise
from typing import Any

import torch
import torch.distributed as dist
import transformers
from rich import get_console
from torch import Tensor

from benchmarks.families.tiny_models import COMMON, FAMILIES, auto_class, tiny_config
from benchmarks.local.processes import RankError, RankProcesses
from sharding.config import ModelConfig
from sharding.generation.generic_layers import BatchedModuleLayers, ModuleLayers, ModuleWeights
from sharding.generation.layers import Span
from sharding.generic.library import quietly
from sharding.inspection.inspection import inspect_model
from sharding.inspection.tiny_copy import first_line, random_values
from sharding.model.dropout import AdapterDropout
from sharding.model.interface import PassContext, StageModule
from sharding.model.loading import Values
from sharding.model.named_sums import PassSums
from sharding.model.row_keys import RowKeys
from sharding.model.stage import build_stage
from sharding.parallel.group import ALONE, TensorParallelGroup
from sharding.parallel.slices import parameter_slices
from sharding.plan.pairs import PassId
from sharding.plan.partition import whole_stage
from sharding.plan.tensor_split import check_tensor_parallel, held_share, split_sublayers

ROWS = 2
TOKENS = 11
PROMPT = 8
BOUNDS = {"loss": 1e-5, "gradient": 1e-4, "logits": 1e-4}
"""The loss is in nats. A gradient's error is relative to its largest value, and so is that of generation's logits."""
WAIT = timedelta(minutes=2)
LATENT = {"num_key_value_heads": COMMON["num_attention_heads"]}
"""Latent attention has keys and values for each query head."""
ROUNDING = 1e-7
Results = tuple[Tensor, dict[str, Tensor], Tensor]
"""The loss of a microbatch, the whole gradients, and the logits of a text that is continued."""


@dataclass(frozen=True)
class Case:
    """A model, and how its ranks compute it."""

    model: ModelConfig
    weights: tuple[float, ...] = (1.0, 1.0)
    recomputes: bool = False
    z_loss: float = 0.0


def tiny_model(family: str, **changes: Any) -> ModelConfig:
    """Return the settings of a tiny copy, whose routers learn if they can. Raises ValueError if it is refused."""
    with quietly():
        config = tiny_config(family, **changes)
        config.architectures = [auto_class(config)._model_mapping[type(config)].__name__]
    model = ModelConfig(**inspect_model(json.loads(config.to_json_string(use_diff=False))), pretrained_hash="tiny")
    assert model.generic is not None
    if model.generic.has_router and model.generic.can_balance:
        return replace(model, train_routers=True, expert_balance=0.1)
    return model


def compare(cases: Sequence[Case]) -> Iterator[dict[str, float] | str]:
    """Yield each case's errors, or why it has failed. All have equally many ranks."""
    left = list(cases)
    while left:
        ranks = len(left[0].weights)
        with RankProcesses(_Rank, (ranks,), ranks) as processes:
            try:
                while left:
                    yield processes.call("errors", left.pop(0))[0]
            except RankError as error:  # the other ranks may still wait, so the next case gets new ones
                yield str(error)


def is_equal(result: dict[str, float] | str) -> bool:
    """Whether a result of `compare` is within BOUNDS."""
    return not isinstance(result, str) and all(result[name] <= bound for name, bound in BOUNDS.items())


class _Rank:
    def __init__(self, ranks: int, rank: int, rendezvous: str) -> None:
        torch.set_num_threads(1)
        dist.init_process_group("gloo", f"file://{rendezvous}", WAIT, ranks, rank)
        self._rank = rank

    def errors(self, case: Case) -> dict[str, float]:
        with quietly():
            found = _computed(case, TensorParallelGroup(self._rank, case.weights), seeded_value)
            return {} if self._rank else _errors(found, _computed(case, ALONE, seeded_value))


def _errors(found: Results, wanted: Results) -> dict[str, float]:
    loss, gradients, logits = found
    errors = {}
    wanted_loss, wanted_gradients, wanted_logits = wanted
    floor = 1e-2 * max(float(gradient.abs().max()) for gradient in wanted_gradients.values())  # some are only noise
    errors["loss"] = relative_error(loss, wanted_loss, 0.0) * float(wanted_loss)
    errors["gradient"] = max(relative_error(gradients[name], whole, floor) for name, whole in wanted_gradients.items())
    errors["logits"] = relative_error(logits, wanted_logits, 0.0)
    return errors


def relative_error(found: Tensor, wanted: Tensor, floor: float) -> float:
    """Return the largest difference, relative to the largest wanted value or to `floor`. NaN counts as infinite."""
    return float(((found - wanted).abs().max() / wanted.abs().max().clamp(min=floor)).nan_to_num(torch.inf))


def _computed(case: Case, group: TensorParallelGroup, values: Values) -> Results:
    model = case.model
    stage = build_stage(model, whole_stage(model), 0, group=group, values=values)
    assert stage.head is not None
    stage.activation_checkpointing = case.recomputes
    stage.head.z_loss = case.z_loss
    ids_BT, labels_BT = torch.randint(model.vocab_size, (2, ROWS, TOKENS), generator=torch.Generator().manual_seed(0))
    labels_BT[0, 1] = ~labels_BT[0, 1]
    positions_BT = torch.arange(TOKENS).remainder(6).expand(ROWS, -1) if model.mask_documents else None
    context = PassContext(positions=positions_BT, keys=RowKeys("step", range(ROWS)))
    dropout = AdapterDropout(stage, model.lora_dropout, 0)
    with PassSums(None, 1).collecting():
        loss = dropout.run(lambda: stage(ids_BT, None, labels_BT, context), PassId(1, 0), range(ROWS), TOKENS)
    loss.backward()  # type: ignore[no-untyped-call]
    return loss.detach(), _whole_gradients(stage, group), _served_logits(model, group, values, ids_BT[0])


@torch.inference_mode()
def _served_logits(model: ModelConfig, group: TensorParallelGroup, values: Values, ids_T: Tensor) -> Tensor:
    """Return the logits of a prompt and of single tokens after it, as serving computes them."""
    assert model.generic is not None
    spec = whole_stage(model)
    weights = ModuleWeights(model, spec, group, "cpu")
    for name, held in weights.slices.items():
        weights.load(name, values(name, held.shape))
    layers = BatchedModuleLayers(spec.layers) if model.generic.shares_passes else ModuleLayers()
    rows = []
    for first, stop in pairwise([0, *range(PROMPT, TOKENS + 1)]):
        span = Span(0, slice(0, stop - first), first, ids_T[:stop].tolist())
        rows.append(layers.forward(weights, [span], ids_T[first:stop], None))
    return layers.logits(weights, torch.cat(rows))


def _outcome(case: Case, result: dict[str, float] | str) -> str:
    """A few random recurrent models amplify any rounding beyond BOUNDS. One rank shows that, with rounded weights."""
    if is_equal(result):
        return "equal"
    if isinstance(result, str):
        return "DIFFERENT"

    def rounded(name: str, shape: Sequence[int]) -> Tensor:
        return seeded_value(name, shape) * (1 + ROUNDING * seeded_value(f"bias of {name}", shape).sign())

    with quietly():
        control = _errors(_computed(case, ALONE, rounded), _computed(case, ALONE, seeded_value))
    is_noise = all(result[name] <= max(bound, 3 * control[name]) for name, bound in BOUNDS.items())
    return "as near as one rank is to itself" if is_noise else "DIFFERENT"


def seeded_value(name: str, shape: Sequence[int]) -> Tensor:
    """Return random values for a parameter, with which it matters. They depend only on its name."""
    generator = torch.Generator().manual_seed(zlib.crc32(name.encode()))
    return random_values(torch.empty(tuple(shape), device="meta"), name, generator)


def _whole_gradients(stage: StageModule, group: TensorParallelGroup) -> dict[str, Tensor]:
    """Add the ranks' gradients, as their slices say."""
    slices = parameter_slices(stage)
    trained = {name: parameter for name, parameter in stage.named_parameters() if parameter.requires_grad}
    sizes = [torch.Size(slices[name].shape).numel() for name in trained]
    total = torch.zeros(sum(sizes))
    parts = zip(trained, torch.split(total, sizes), strict=True)
    gradients = {name: part.view(slices[name].shape) for name, part in parts}
    for name, parameter in trained.items():
        if parameter.grad is not None and (slices[name].partial_gradient or group.rank == 0):
            slices[name].of(gradients[name]).copy_(parameter.grad)
    if group.size > 1:
        dist.all_reduce(total)
    return gradients


def families_with_a_plan() -> Iterator[str]:
    """Yield FAMILIES, and the type of every other causal language model whose config has a plan."""
    yield from FAMILIES
    for name in transformers.models.auto.modeling_auto.MODEL_FOR_CAUSAL_LM_MAPPING_NAMES:
        if name not in FAMILIES and transformers.CONFIG_MAPPING[name].base_model_tp_plan:
            yield name


def _description(model: ModelConfig) -> str:
    sublayers = [sublayer for layer in range(model.num_layers) for sublayer in split_sublayers(model, layer, 2)]
    by_matrix = sorted({sublayer.path for sublayer in sublayers if sublayer.by_matrix})
    return f"a rank holds {held_share(model, (1.0, 1.0)):.2f} of the layers; by matrix: {' '.join(by_matrix) or 'none'}"


def sweep(families: Sequence[str] = ()) -> Iterator[tuple[str, str, str]]:
    """Yield each of these families, or of all that have a plan, with its outcome on two ranks and the details."""
    cases = {}
    for family in families or families_with_a_plan():
        try:
            is_latent = "kv_lora_rank" in transformers.CONFIG_MAPPING[family.partition("/")[0]].__dataclass_fields__
            model = tiny_model(family, **(LATENT if is_latent else {}))
        except Exception as error:  # the common sizes do not fit every config
            yield family, "not on one rank either", first_line(error)
            continue
        try:
            check_tensor_parallel(model, 2)
        except ValueError as error:
            yield family, "refused", str(error)
            continue
        cases[family] = Case(replace(model, dropout=True))
    for (family, case), result in zip(cases.items(), compare(list(cases.values())), strict=True):
        yield family, _outcome(case, result), f"{_description(case.model)}; {result}"


def main(families: Sequence[str]) -> None:
    """Print a line for each family, and the counts."""
    counts: Counter[str] = Counter()
    for family, outcome, details in sweep(families):
        counts[outcome] += 1
        get_console().print(f"{family}: {outcome}; {details}", markup=False, soft_wrap=True)
    get_console().print(dict(counts))


if __name__ == "__main__":
    main(sys.argv[1:])
