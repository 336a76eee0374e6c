"""How much memory a shard needs at most, from the model and the settings. Does not import torch.

The factors for working memory and activations were measured on CPUs, as the peak of a process's own memory, in the
layouts of `tests/sharding/plan/test_memory.py`. `scripts/bench local` checks them with another model.

Legend: D hidden size, F intermediate size, V vocabulary.
"""

from __future__ import annotations

import dataclasses
from dataclasses import dataclass

from sharding.config import ModelConfig, OptimizerConfig
from sharding.local_config import LocalConfig
from sharding.plan.partition import StageSpec, stage_parameters, trained_parameters

FP32 = 4
"""Bytes of a value."""
IMPORTS = 300 << 20
"""Memory of a process that has imported torch and DeepSpeed."""
GPU_CONTEXT = 500 << 20
"""What CUDA takes on a GPU for each process."""
UPDATE_COPIES = {0: (3.2, 0.0), 1: (1.3, 2.6), 2: (1.3, 2.6), 3: (2.4, 0.0)}
"""ZeRO stage -> further fp32 copies that exist at once while gradients are exchanged and applied: of the rank's
parameters, and of its ZeRO partition of them."""
PASS_OVERHEAD = 0.4
"""Temporary tensors and gaps between tensors during the passes, as a share of the activations."""
CHECKPOINT_SHARE = 0.25
"""Of a block's activations, which a CPU's heap keeps in spite of activation checkpointing."""
LOGIT_COPIES = 4
"""fp32 copies of a microbatch's logits in the loss and its gradient."""


@dataclass(frozen=True)
class Microbatches:
    """The work that a shard holds at once."""

    sequences: int
    """Of a microbatch."""
    tokens: int
    """Of a sequence."""
    in_flight: int
    """Microbatches whose backward pass is still to come."""
    weights_apart: bool = False
    """Whether weight gradients wait, as with the zero-bubble schedule."""


@dataclass(frozen=True)
class MemoryParts:
    """Bytes by what they are for."""

    imports: int = 0
    parameters: int = 0
    master_weights: int = 0
    optimizer_state: int = 0
    gradients: int = 0
    activations: int = 0
    working: int = 0

    @property
    def total(self) -> int:
        """Bytes of all parts."""
        return sum(dataclasses.astuple(self))


@dataclass(frozen=True)
class MemoryEstimate:
    """What one shard needs at most; the largest one, if the tensor parallel ranks are unequal."""

    machine: MemoryParts
    """In the machine's memory."""
    gpu: MemoryParts
    """On the GPU; nothing if the shard computes on a CPU."""


def estimate_memory(
    model: ModelConfig,
    stage: StageSpec,
    optimizer: OptimizerConfig,
    local: LocalConfig,
    work: Microbatches,
    *,
    on_gpu: bool = False,
) -> MemoryEstimate:
    """Return what each shard of a participant needs. What offload=disk keeps in files is left out."""
    compute_type = local.compute_type(model.dtype, has_bf16=on_gpu)
    is_bf16, ranks = compute_type == "bf16", local.data_parallel
    zero = max(2, local.zero_stage) if is_bf16 else local.zero_stage
    share = max(local.tensor_weights) / sum(local.tensor_weights)
    values = round(trained_parameters(model, stage) * share)
    frozen = FP32 * (round(stage_parameters(model, stage) * share) - values)
    copy, part = FP32 * values, FP32 * values // ranks
    kinds = 2 if optimizer.name != "sgd" else int(optimizer.momentum > 0)
    activations = _activations(model, stage, local, work, share, is_bf16=is_bf16, on_gpu=on_gpu)
    update = UPDATE_COPIES[zero][0] * copy + UPDATE_COPIES[zero][1] * part
    buffer = part if zero == 3 else 0  # it keeps its partitions of parameters and gradients besides the gathered ones
    computing = MemoryParts(
        parameters=(copy + buffer + frozen + (frozen // ranks if zero == 3 else 0)) // (2 if is_bf16 else 1),
        master_weights=part if zero else 0,
        optimizer_state=kinds * (part if zero else copy),
        gradients=part + buffer,
        activations=activations,
        working=round(max(PASS_OVERHEAD * activations, update - activations)),  # the update comes after the passes
    )
    offloaded = MemoryParts(master_weights=computing.master_weights, optimizer_state=computing.optimizer_state)
    if local.offload != "none":
        computing = dataclasses.replace(computing, master_weights=0, optimizer_state=0)
    buffers = MemoryParts(working=part if local.offload != "none" else 0)
    machine = _sum(buffers, offloaded if local.offload == "cpu" else MemoryParts(), MemoryParts(imports=IMPORTS))
    if on_gpu:
        return MemoryEstimate(machine, _sum(computing, MemoryParts(imports=GPU_CONTEXT)))
    return MemoryEstimate(_sum(machine, computing), MemoryParts())


def _activations(
    model: ModelConfig,
    stage: StageSpec,
    local: LocalConfig,
    work: Microbatches,
    share: float,
    *,
    is_bf16: bool,
    on_gpu: bool,
) -> int:
    """Return the bytes that microbatches in flight keep for their backward pass. The last stage has one at a time, but
    others may wait for their weight gradients there."""
    tokens = -(-work.sequences // local.data_parallel) * work.tokens
    flying = 1 if stage.head else work.in_flight
    # Norms and attention keep 12 values of D for a token, in fp32 with both types, and the feed-forward 4 of F.
    # With sequence parallelism, a rank has all tokens of two of them only: the inputs of the split layers.
    wide = 2 + 10 / local.tensor_parallel if local.sequence_parallel else 12
    columns = round(model.intermediate_size * share)
    block = round(wide * FP32 * model.hidden_size) + 4 * (2 if is_bf16 else FP32) * columns
    block, layers = model.block_activations or block, len(stage.layers)
    if local.activation_checkpointing:  # inputs of the blocks; one block is computed again, and has gradients
        kept = flying * layers * (FP32 * model.hidden_size if on_gpu else round(CHECKPOINT_SHARE * block)) + 2 * block
    else:
        # Inputs and output gradients of the linear layers keep 8 values of D for a token, and 5 of F.
        recorded = FP32 * (8 * model.hidden_size + 5 * columns) if work.weights_apart and not model.lora_rank else 0
        kept = layers * (flying * block + (work.in_flight - flying) * recorded)
    logits = LOGIT_COPIES * FP32 * round(model.vocab_size * share) if stage.head else 0
    return tokens * (kept + logits)


def _sum(*parts: MemoryParts) -> MemoryParts:
    return MemoryParts(*map(sum, zip(*map(dataclasses.astuple, parts), strict=True)))
