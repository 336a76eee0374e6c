"""The memory estimate, compared with measured processes."""

from __future__ import annotations

import dataclasses
from typing import Any

import numpy as np
import pytest
import torch

from sharding.config import AveragingConfig, ModelConfig, OptimizerConfig
from sharding.local_config import LocalConfig
from sharding.model.blocks import Block
from sharding.model.interface import PassContext
from sharding.plan.memory import IMPORTS, Duties, MemoryEstimate, Microbatches, estimate_memory
from sharding.plan.partition import partition, stage_parameters

MODEL = ModelConfig(vocab_size=4000, hidden_size=768, num_layers=9, num_heads=8, num_kv_heads=8, intermediate_size=2048)
SMALL, LARGE = Microbatches(2, 8, 1), Microbatches(4, 256, 4)


def estimated(local: LocalConfig, work: Microbatches = SMALL, stages: int = 3, **settings: Any) -> MemoryEstimate:
    return estimate_memory(MODEL, partition(MODEL, stages)[1], OptimizerConfig(), local, work, **settings)


MEASURED: list[tuple[dict[str, Any], Microbatches, int, int]] = [
    ({}, SMALL, 3, 353),
    ({"zero_stage": 0}, SMALL, 3, 352),
    ({"zero_stage": 3}, SMALL, 3, 442),
    ({}, LARGE, 3, 1243),
    ({}, Microbatches(4, 256, 1), 3, 609),
    ({"activation_checkpointing": True}, LARGE, 3, 850),
    ({}, Microbatches(4, 256, 2), 2, 835),
    ({"dtype": "bf16"}, SMALL, 3, 401),
    ({"offload": "cpu"}, SMALL, 3, 441),
    ({"zero_stage": 3, "data_parallel": 2}, SMALL, 3, 485),
    ({"zero_stage": 2, "data_parallel": 2}, SMALL, 3, 276),
    ({"tensor_parallel": 2}, SMALL, 3, 287),
]
"""Settings, work, number of stages -> peak memory of a rank of stage 1 in MiB, less that after the imports."""


@pytest.mark.parametrize(("settings", "work", "stages", "mebibytes"), MEASURED)
def test_the_estimate_is_close_to_what_processes_have_needed(
    settings: dict[str, Any], work: Microbatches, stages: int, mebibytes: int
) -> None:
    exporting = Duties(may_get_replicas=True)  # the measured processes have exported their gradients
    found = estimated(LocalConfig(**settings), work, stages, duties=exporting)
    assert (found.machine.total - IMPORTS) / 2**20 == pytest.approx(mebibytes, rel=0.1)
    assert found.gpu.total == 0


def test_on_a_gpu_offload_moves_the_state_to_the_machine_or_to_disk() -> None:
    plain, cpu, disk = (estimated(LocalConfig(offload=place), on_gpu=True) for place in ("none", "cpu", "disk"))
    assert plain.gpu.optimizer_state == cpu.machine.optimizer_state > 0
    assert cpu.gpu == disk.gpu == dataclasses.replace(plain.gpu, optimizer_state=0, working=cpu.gpu.working)
    assert disk.machine.optimizer_state == 0


@pytest.mark.parametrize(
    ("duties", "bytes_a_parameter"),
    [
        (Duties(), 0),
        (Duties(replicas=2), 4),
        (Duties(replicas=2, averaging=AveragingConfig(interval=8, bits=4)), 13),  # with what the card has rounded
        (Duties(checkpoints=True), 12),
        (Duties(snapshots=True), 6.3),
    ],
)
def test_the_host_of_a_gpu_holds_averages_and_states_that_are_written(duties: Duties, bytes_a_parameter: float) -> None:
    found = estimated(LocalConfig(), on_gpu=True, duties=duties)
    alone = estimated(LocalConfig(), on_gpu=True).gpu
    assert dataclasses.replace(found.gpu, working=alone.working) == alone
    pieces = found.gpu.working - alone.working  # of an average, whatever the size of the stage
    assert (pieces > 0) == duties.averaging.has_local_steps and 0 <= pieces <= 128 << 20
    held = found.machine.averaging + found.machine.saving
    assert 4 * held / found.gpu.parameters == pytest.approx(bytes_a_parameter, abs=0.1)


@pytest.mark.parametrize("larger", [{"zero_stage": 2}, {}])
def test_more_ranks_need_less_memory_each(larger: dict[str, Any]) -> None:
    totals = [
        estimated(LocalConfig(**larger, **ranks), LARGE).machine.total
        for ranks in ({}, {"data_parallel": 2}, {"data_parallel": 2, "tensor_parallel": 2})
    ]
    assert totals == sorted(totals, reverse=True)


def test_the_last_stage_keeps_several_microbatches_only_if_weight_gradients_wait() -> None:
    works = (Microbatches(4, 256, 1), LARGE, dataclasses.replace(LARGE, weights_apart=True))
    one, several, waiting = (estimated(LocalConfig(), work, 2).machine.activations for work in works)
    assert one == several < waiting


@pytest.mark.parametrize(
    ("optimizer", "copies"),
    [(OptimizerConfig("sgd"), 0), (OptimizerConfig("sgd", momentum=0.9), 1), (OptimizerConfig("adamw"), 2)],
)
def test_each_moment_of_the_optimizer_is_as_large_as_the_parameters(optimizer: OptimizerConfig, copies: int) -> None:
    found = estimate_memory(MODEL, partition(MODEL, 3)[1], optimizer, LocalConfig(), SMALL).machine
    assert found.optimizer_state == copies * found.parameters


@pytest.mark.parametrize(
    "changes", [{}, {"dtype": "bf16"}, {"num_kv_heads": 2}, {"family": "qwen3", "num_kv_heads": 4}], ids=str
)
def test_the_activations_are_what_a_block_saves_for_its_backward_pass(changes: dict[str, Any]) -> None:
    model = dataclasses.replace(MODEL, hidden_size=256, intermediate_size=704, **changes)
    dtype, saved = torch.bfloat16 if model.dtype == "bf16" else torch.float32, {}
    block = Block(model).to(dtype)

    def keep(tensor: torch.Tensor) -> torch.Tensor:
        saved[tensor.untyped_storage().data_ptr()] = tensor.untyped_storage().nbytes()
        return tensor

    with torch.autograd.graph.saved_tensors_hooks(keep, lambda tensor: tensor):
        block(torch.ones(1, 128, 256, dtype=dtype, requires_grad=True))
    for parameter in block.parameters():
        saved.pop(parameter.data_ptr())
    stage = partition(model, 3)[1]
    found = estimate_memory(model, stage, OptimizerConfig(), LocalConfig(), Microbatches(1, 128, 1)).machine
    assert found.activations / len(stage.layers) == pytest.approx(sum(saved.values()), rel=0.02)


@pytest.mark.parametrize("dtype", ["fp32", "bf16"])
def test_a_block_that_masks_documents_keeps_what_is_estimated_and_no_mask(dtype: str) -> None:
    model = dataclasses.replace(
        MODEL, hidden_size=96, intermediate_size=96, num_heads=2, num_kv_heads=1, family="qwen3", dtype=dtype
    )
    model = dataclasses.replace(model, mask_documents=True)
    tokens = 2048
    labels = np.ones((1, tokens), np.uint16)
    labels[0, [100, 700, 1400]] = 0
    block = Block(model).to(torch.bfloat16 if dtype == "bf16" else torch.float32)
    saved = {}

    def keep(tensor: torch.Tensor) -> torch.Tensor:
        saved[tensor.untyped_storage().data_ptr()] = tensor.untyped_storage().nbytes()
        return tensor

    x = torch.ones(1, tokens, 96, dtype=block.ffn_norm.weight.dtype, requires_grad=True)
    with torch.autograd.graph.saved_tensors_hooks(keep, lambda tensor: tensor):
        block(x, context=PassContext.of(labels, separator=0))
    for parameter in block.parameters():
        saved.pop(parameter.data_ptr())
    angles = 2 * tokens * model.head_size * 4  # cosines and sines in fp32, which the hooks do not see
    stage = partition(model, 3)[1]
    found = estimate_memory(model, stage, OptimizerConfig(), LocalConfig(), Microbatches(1, tokens, 1)).machine
    assert found.activations / len(stage.layers) == pytest.approx(sum(saved.values()) + angles, rel=0.02)


@pytest.mark.parametrize(
    ("settings", "block"),
    [
        ({"tensor_parallel": 2}, 4 * (6 * 768 + 4 * 1024)),
        ({"tensor_parallel": 2, "sequence_parallel": True}, 4 * (5 * 768 + 4 * 1024)),
        ({"data_parallel": 2}, 2 * (8 * 768 + 4 * 2048)),
    ],
    ids=str,
)
def test_each_block_keeps_its_activations_for_each_token_in_flight(settings: dict[str, Any], block: int) -> None:
    """Four microbatches of 1,024 tokens pass three blocks."""
    assert estimated(LocalConfig(**settings), LARGE).machine.activations == 4 * 1024 * 3 * block


@pytest.mark.parametrize("ranks", [1, 4])
def test_an_ema_takes_four_bytes_of_each_parameter_which_the_ranks_share(ranks):
    model = ModelConfig(vocab_size=256)
    stage = partition(model, 2)[0]
    local = LocalConfig(data_parallel=ranks, zero_stage=1)
    without, with_ema = (
        estimate_memory(model, stage, OptimizerConfig(ema=ema), local, Microbatches(1, 16, 1), on_gpu=True).gpu
        for ema in (0.0, 0.999)
    )
    assert with_ema.optimizer_state - without.optimizer_state == 4 * stage_parameters(model, stage) // ranks
