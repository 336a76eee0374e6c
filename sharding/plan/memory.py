"""Estimates the peak memory of one shard from the model and the settings. Does not import torch.

The estimate tells whether a stage fits a machine before anything is allocated. `estimate_memory` is the entry point. It
adds up weights, optimizer state, gradients, activations and temporary tensors, separately for host and GPU. Throughout
the file, `size` is the bytes of one value in the compute dtype, and `share` is the fraction of a layer that the largest
tensor parallel rank holds. A *holder* is a participant of an open run that keeps a stage's state on a CPU, and trains
only if no other replica can (`sharding.plan.holders`).

The factors for working memory and activations were measured on CPUs, as the peak of a process's own memory, in the
layouts of `tests/sharding/plan/test_memory.py`. `scripts/bench local` checks them with another model. Those for
GPUs come from the mock one, and `scripts/bench large --only gpu_memory` checks them.

Legend: D hidden size, F intermediate size, V vocabulary.
"""

from __future__ import annotations

import dataclasses
from dataclasses import dataclass

from sharding.architecture import LayerCosts
from sharding.config import AveragingConfig, ModelConfig, OptimizerConfig
from sharding.local_config import SPLITS, LocalConfig
from sharding.plan.frozen_sizes import GPU_TILE, tile_bytes, weight_bytes
from sharding.plan.gradient_sums import largest_parameter
from sharding.plan.loss_chunks import chunk_tokens
from sharding.plan.optimizer_traits import ema_values, outer_traits, table_parameters, traits
from sharding.plan.partition import StageSpec, trained_parameters
from sharding.plan.presets import adapted_matrices, largest_matrix
from sharding.plan.rank_share import expert_share, rank_share, table_share

FP32 = 4
"""Bytes of a value."""
IMPORTS = 300 << 20
"""Memory of a process that has imported torch and DeepSpeed."""
GPU_CONTEXT = 500 << 20
"""What CUDA takes on a GPU for each process."""
_COMMUNICATOR = 600 << 20
"""What NCCL takes on a GPU for each group of ranks: 544 to 688 MB on A100s (github.com/NVIDIA/nccl/issues/964)."""
_NVLINK_PEER = 450 << 20
"""With NVLink, NCCL takes this much of a GPU for each other rank at its first all-to-all: 3.3 GB among eight H100
(github.com/NVIDIA/nccl/issues/1685). Over PCIe it has far fewer channels, and is assumed to take nothing further."""
CONTROL_PROCESS = 100 << 20
"""Memory of a participant's control process, without gradients."""
DRIVER = 800 << 20
"""Memory of `tessera join` and of the Ray processes that it starts beside a participant."""
COMPILED_FROM = 1 << 23
COMPILER = 150 << 20
"""A stage with this many parameters has compiled code for rounding, and for the outer step. It takes this memory in the
control process, and in each shard."""
STAGING = 64 << 20
"""Blocks in which a shard copies to and from a GPU, and updates there."""
AVERAGE_PIECE = 1 << 22
PIECE_COPIES = 8
"""A GPU rounds and takes the outer step with this many values at once, and has so many fp32 copies of them."""
LEARNING_ROWS = 2050
LEARNING_COPIES = 10
"""A codec corrects this many rows of its table at once. It has so many float64 copies of them, or of its basis."""

# What torch's kernels on a CPU take once they have run, and its calls between ranks.
CPU_KERNELS = 24 << 20
GLOO_BUFFERS = 36 << 20

GATHER_GAPS = 2.5
"""Copies of the parameters that a CPU's heap keeps when ZeRO 3 gathers and frees them in every pass."""
MAX_GATHERED = 1_000_000_000
"""Parameters that ZeRO 3 keeps whole at most: DeepSpeed's `stage3_max_live_parameters`."""
COPIED_AT_ONCE = 128 << 20
"""An update copies what is not written of a snapshot yet. If that is more than this, it waits for the disk first."""
SNAPSHOT_PATIENCE_S = 5.0
"""The longest such wait. A longer one saves memory with a slow disk, and delays the step."""
DISK_BYTES_PER_S = 400 << 20
"""The speed of a SATA SSD."""
MUON_COPIES = 12
"""Temporary fp32 copies of the matrix that Muon orthogonalises."""
CUSTOM_COPIES = 4
"""Temporary fp32 copies of any parameter in a custom optimizer's step. This is assumed, not measured."""
PASS_OVERHEAD = 0.2
"""Temporary tensors and gaps between tensors during the passes, as a share of the activations."""

# What a backward pass takes, and keeps for weight gradients that wait, as shares of its microbatch's activations.
BACKWARD_SHARE = 0.25
RECORDED_SHARE = 0.5

BLOCK_GRADIENTS = 0.35
"""On a GPU, the gradients inside one block take this share of what the block has kept."""
ALLOCATOR_GAPS = 0.05
"""This share of the activations is left for the gaps in CUDA's allocator. It was not measured on a GPU."""
CHECKPOINT_SHARE = 0.35
"""The fraction of a block's activations, which a CPU's heap keeps in spite of activation checkpointing."""
FINAL_NORM_COPIES = 6
"""The last norm keeps at most this many times the bytes of its input, since it computes in fp32."""
LOGIT_COPIES = 3
"""fp32 copies of a chunk's logits in the loss and its gradient, at most."""


@dataclass(frozen=True)
class Microbatches:
    """The work that a shard holds at once."""

    sequences: int
    """The sequences of a microbatch."""
    tokens: int
    """The tokens of a sequence."""
    in_flight: int
    """Microbatches whose backward pass is still to come."""
    weights_apart: bool = False
    """Whether weight gradients wait, as with the zero-bubble schedule."""


@dataclass(frozen=True)
class Duties:
    """What a participant does besides computing. By default nothing, as an engine on its own."""

    control_process: bool = False
    replicas: int = 1
    """The number of replicas of its stage."""
    averaging: AveragingConfig = dataclasses.field(default_factory=AveragingConfig)
    snapshots: bool = False
    """Whether it writes snapshots."""
    checkpoints: bool = False
    """Whether it writes checkpoints."""
    checks: bool = False
    """Whether it recomputes other replicas' microbatches, to check their results."""
    codec_values: int = 0
    """The size of what its codecs learn, which is about that of their sums."""
    spares_disk: bool = False
    """True in a run with holders and local steps. The participant then provides states to joiners from memory, and
    leaves the rest of a slow write on its disk."""
    only_holds: bool = False
    """Whether it is a holder that never takes a step of its own. It computes only passes whose results are disputed."""
    may_get_replicas: bool = False
    """Whether a stage that has only one replica may get more."""

    @property
    def exports_gradient(self) -> bool:
        """Whether the gradient is needed in the order of whole parameters. Otherwise slices stay on their ranks."""
        has_readers = self.checks or self.codec_values > 0 or self.averaging.has_local_steps
        return self.replicas > 1 or self.may_get_replicas or has_readers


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
    averaging: int = 0
    """Gradients and averages outside the engine; with local steps, also start weights and outer momentum."""
    saving: int = 0
    """The copy of a state that is being written while the training goes on."""

    @property
    def total(self) -> int:
        """Bytes of all parts."""
        return sum(vars(self).values())


@dataclass(frozen=True)
class MemoryEstimate:
    """What one shard needs at most; the largest one, if the ranks hold unequal slices."""

    machine: MemoryParts
    """What the shard needs in the machine's memory."""
    gpu: MemoryParts
    """What the shard needs on the GPU; nothing if the shard computes on a CPU."""


def estimate_memory(
    model: ModelConfig,
    stage: StageSpec,
    optimizer: OptimizerConfig,
    local: LocalConfig,
    work: Microbatches,
    *,
    on_gpu: bool = False,
    duties: Duties = Duties(),
) -> MemoryEstimate:
    """Return what each shard of a participant needs, with its share of what the control process needs.

    What offload=disk keeps in files is left out. So is what `local.activation_checkpointing=auto` keeps on a GPU that
    has room for more; see `sharding.plan.keeping`. Data parallel ranks with room also keep the whole sum of their
    gradients; `sharding.plan.gradient_sums` says when, and how much that adds.

    The function collects four groups of bytes, and assigns them to host or GPU at its end:

    - `state`, the master weights and moments, and `partitions`, ZeRO 3's part of the parameters. Both are on the device
      unless they are offloaded.
    - `computing`, which is always on the device: parameters, gradients, activations and temporary tensors.
    - `machine`, which is always in host memory: imports, averages, and copies that are being saved.
    """
    local = local.for_device()
    is_bf16 = local.compute_type(model.dtype, has_bf16=on_gpu) == "bf16"
    ranks = local.copies
    size = 2 if is_bf16 else FP32
    zero = max(2, local.zero_stage) if is_bf16 else local.zero_stage
    shares = rank_share(model, stage, local)
    share = shares.dense
    offloads = local.offload != "none"

    # Weights and optimizer state. `values` counts a rank's trained values, and `held` all of its parameters.
    trained = trained_parameters(model, stage)
    weights = weight_bytes(model, stage, size, on_gpu=on_gpu)
    values = round(trained * shares.trained)
    held = round(weights.parameters / size * shares.weights)
    frozen = round(weights.frozen * shares.weights)
    fp32_partition = FP32 * values // ranks
    inner_traits = traits(optimizer)
    table_values = table_parameters(model, stage)
    moments = inner_traits.state_values(model, stage)
    # Muon's matrices have one momentum, which stays on the device.
    matrices = trained - table_values if inner_traits.orthogonalizes else 0
    if inner_traits.is_custom:  # each rank has the state of some whole parameters
        own_moments = FP32 * moments // local.world_size
    else:
        elementwise = round(table_values * share) if inner_traits.orthogonalizes else values
        own_moments = round(inner_traits.other_state * FP32) * elementwise // (ranks if zero else 1)
    # The EMA is divided as the master weights are. With local steps, it is beside the start weights.
    ema = FP32 * ema_values(optimizer, model, stage)
    common_ema = ema if duties.averaging.has_local_steps else 0
    own_moments += round((ema - common_ema) * shares.trained) // (ranks if zero else 1)
    state = MemoryParts(
        master_weights=fp32_partition if is_bf16 or offloads else 0,  # else the parameters are their own
        optimizer_state=own_moments,
    )
    partitions = MemoryParts(parameters=size * held // ranks + frozen if zero == 3 else 0)

    # Activations, and the temporary tensors of the update and of the passes.
    activations = _activations(model, stage, local, work, share, is_bf16=is_bf16, on_gpu=on_gpu)
    largest = largest_parameter(model, stage)
    puts_together = local.slices > 1 and (duties.exports_gradient or (zero == 0 and ranks > 1))
    update_values = round(trained * shares.replicated) // (ranks * local.expert_parallel)  # what expert ranks add up
    if puts_together:  # the gradient's slices are joined into whole parameters
        update_values += trained // local.world_size
    if local.world_size > 1:
        update_values += 2 * largest + 2 * matrices // local.world_size
    if matrices:
        update_values += MUON_COPIES * min(trained, largest_matrix(model))
    update = FP32 * update_values
    if inner_traits.is_custom:
        copies = _custom_update_bytes(model, trained, largest, local)
        if offloads:
            state = dataclasses.replace(state, working=copies)
        else:
            update += copies
    if on_gpu:
        passes = ALLOCATOR_GAPS * activations + _gpu_temporaries(model, stage, local, work, share, size)
    else:
        single = dataclasses.replace(work, in_flight=1)
        of_microbatch = _activations(model, stage, local, single, share, is_bf16=is_bf16, on_gpu=False)
        backward = BACKWARD_SHARE + RECORDED_SHARE * work.weights_apart
        passes = PASS_OVERHEAD * activations + backward * of_microbatch + tile_bytes(model, size, on_gpu=False)
    passes += size * largest * share  # a parameter's gradient
    codec_bytes = FP32 * duties.codec_values
    passes += codec_bytes  # one microbatch's sums
    if on_gpu:
        update = max(update, _average_on_card(model, trained, duties))
    computing = MemoryParts(
        parameters=size * min(held, MAX_GATHERED) if zero == 3 else size * held + frozen,
        optimizer_state=FP32 * matrices // local.world_size + codec_bytes,
        gradients=fp32_partition + codec_bytes,
        activations=activations,
        working=round(max(passes, update - activations)),  # the update comes after the passes
    )

    # Host memory outside the engine: averaging, saving, checks and compiled code.
    outer = outer_traits(duties.averaging)
    outer_state = FP32 * outer.state_values(model, stage)
    saved_moments = FP32 * moments + ema - common_ema
    machine = _outside_the_engine(FP32 * trained, saved_moments, outer_state + common_ema, local, duties)
    if common_ema and not duties.only_holds:  # a validation puts all weights together, and in fp32 sets its own aside
        ema_copies = int(local.world_size > 1) + int(not is_bf16)
        machine = _sum(machine, MemoryParts(working=common_ema * ema_copies))
    if outer.is_custom:  # it steps copies of the average and the weights, and its state is packed for whoever joins
        copies = (2 * FP32 * trained + outer_state) // local.world_size + CUSTOM_COPIES * FP32 * largest
        machine = _sum(machine, MemoryParts(working=copies))
    if duties.spares_disk:
        machine = _beside_holders(machine, FP32 * trained, FP32 * largest, local, duties)
    # For a dispute, each rank puts its weights aside, unless it has master weights from which to restore them.
    swaps = duties.checks and duties.averaging.has_local_steps and not is_bf16 and not duties.only_holds
    compiles = trained >= COMPILED_FROM and duties.averaging.bits < 16 and duties.control_process
    # Compiled loops are loaded in up to two processes: the control process rounds, and the shard takes the outer step.
    compilers = compiles + (duties.averaging.has_local_steps and trained // local.world_size >= COMPILED_FROM)
    machine = _sum(machine, MemoryParts(imports=compilers * COMPILER, working=FP32 * trained if swaps else 0))
    if duties.only_holds:  # such a holder needs no optimizer, parameters or gradients of its own, so these are replaced
        state = MemoryParts()
        fetched = FP32 * trained + codec_bytes  # an average that it catches up with
        disputed = round(activations + passes)
        if local.activation_checkpointing:  # its heap keeps nothing, so only the inputs of the blocks add up
            blocks = _blocks_bytes(model, stage, local, work, share, size, on_gpu=False)
            kept = (len(blocks) + 2) * size * max(model.boundary_width, model.hidden_size) + 2 * max(blocks, default=0)
            disputed = min(disputed, work.sequences * work.tokens * kept)
        computing = MemoryParts(optimizer_state=codec_bytes, activations=max(fetched, disputed))

    # Assign the remaining parts to host or GPU. Without a GPU, everything counts as host memory.
    waiting = _waiting_on_host(model, stage, local, work, size) if on_gpu else 0
    if on_gpu and trained >= COMPILED_FROM and duties.averaging.bits < 16 and local.world_size == 1:
        machine = _sum(machine, MemoryParts(averaging=round(trained * (duties.averaging.bits + 0.25) / 8)))  # its codes
    machine = _sum(machine, MemoryParts(parameters=round(weights.embedding * table_share(local)), activations=waiting))
    # The codecs' sums are a part of the average, and the CPU corrects a copy of the codecs' prediction tables.
    machine = _sum(machine, MemoryParts(averaging=codec_bytes // local.world_size, working=2 * codec_bytes))
    if offloads:
        machine = _sum(machine, partitions, state if local.offload == "cpu" else MemoryParts())
    else:
        computing = _sum(computing, partitions, state)
    if on_gpu:
        machine = _sum(machine, MemoryParts(working=STAGING))
        staged = 0 if offloads else min(STAGING, FP32 * values)
        computing = _sum(computing, MemoryParts(imports=_outside_torch(local), working=staged))
    else:
        gaps = round(GATHER_GAPS * size * min(held, MAX_GATHERED)) if zero == 3 and ranks > 1 else 0
        gloo = GLOO_BUFFERS if local.world_size > 1 else 0
        libraries = MemoryParts(working=CPU_KERNELS + gloo + gaps)
        machine = _sum(machine, computing, libraries)
        computing = MemoryParts()
    if offloads:  # DeepSpeed builds master weights and two buffers in memory, before files or moments exist
        building = machine.imports + machine.parameters + 2 * fp32_partition + size * values // ranks
        machine = _sum(machine, MemoryParts(working=max(0, building - machine.total)))
    return MemoryEstimate(machine, computing)


def nvlink_bytes(ranks: int) -> int:
    """Return what each GPU needs beyond `estimate_memory` if NVLink connects this many ranks."""
    return (ranks - 1) * _NVLINK_PEER


def _outside_torch(local: LocalConfig) -> int:
    """Return what CUDA and NCCL take on a GPU. Kinds of split with the same members share one group."""
    data, expert, context, tensor = (frozenset([name] if getattr(local, name) > 1 else []) for name in SPLITS)
    groups = {tensor, expert, context, data | context, expert | tensor, data | expert | context}
    groups.add(data | expert | context | tensor)
    return GPU_CONTEXT + sum(map(bool, groups)) * _COMMUNICATOR


def _average_on_card(model: ModelConfig, trained: int, duties: Duties) -> int:
    """Return a GPU's peak for rounding, for the outer step or for its codecs' learning, which run one at a time."""
    has_pieces = duties.averaging.has_local_steps or duties.averaging.bits < 16
    pieces = PIECE_COPIES * FP32 * min(trained, AVERAGE_PIECE) if has_pieces else 0
    width = model.boundary_width
    block = min(duties.codec_values, width * max(width, LEARNING_ROWS))
    return max(pieces, 2 * FP32 * duties.codec_values + LEARNING_COPIES * 2 * FP32 * block)


def _custom_update_bytes(model: ModelConfig, trained: int, largest: int, local: LocalConfig) -> int:
    """Return what a custom optimizer's step needs: its gradients, with several ranks its weights, and temporaries."""
    vectors = 1 if local.world_size == 1 else 2
    temporaries = max(MUON_COPIES * min(trained, largest_matrix(model)), CUSTOM_COPIES * largest)
    return FP32 * (vectors * trained // local.world_size + temporaries)


def _outside_the_engine(
    weights: int, moments: int, outer_state: int, local: LocalConfig, duties: Duties
) -> MemoryParts:
    """Return a shard's share of the host memory for imports, averaging and saving.

    `weights`, `moments` and `outer_state` are bytes of the whole stage in fp32.
    """
    local_steps = duties.averaging.has_local_steps
    bits = duties.averaging.bits
    # The average takes the gradient's place. Rounded ones are also kept as they were sent.
    if duties.replicas == 1:
        vectors = float(local_steps)
    elif bits < 32:
        vectors = 1 + bits / 32
    else:
        vectors = 1.0
    common = weights + outer_state if local_steps else 0
    snapshot = (common or weights + moments) if duties.snapshots else 0
    checkpoint = ((common or weights) + moments) // duties.replicas if duties.checkpoints else 0
    if local.world_size == 1:
        snapshot = max(min(snapshot, COPIED_AT_ONCE), snapshot - round(SNAPSHOT_PATIENCE_S * DISK_BYTES_PER_S))
    saving = snapshot + checkpoint
    if local.world_size > 1 and (duties.replicas == 1 or not local_steps):  # they copy all at once, and share that copy
        saving = max(snapshot, checkpoint)
    return MemoryParts(
        imports=IMPORTS + duties.control_process * CONTROL_PROCESS // local.world_size,
        averaging=round(vectors * weights + common) // local.world_size,
        saving=saving // local.world_size,
    )


def _beside_holders(usual: MemoryParts, weights: int, largest: int, local: LocalConfig, duties: Duties) -> MemoryParts:
    """Correct the result of `_outside_the_engine` for a run with holders. `largest`: the bytes of one tensor."""
    sent = round(weights * (duties.averaging.bits + 0.25) / 32)
    # The previous average is kept for replicas that lag. A replica that trains also keeps the terms that it has
    # summed, for a check.
    kept = sent if duties.only_holds else 4 * sent + weights // 2
    sums = 2 * FP32 * duties.codec_values  # as they were sent, and those of the other side or for a newcomer
    saving = min(usual.saving, COPIED_AT_ONCE) + largest
    return dataclasses.replace(usual, averaging=usual.averaging + (kept + sums) // local.world_size, saving=saving)


def _with_graphs(local: LocalConfig, work: Microbatches) -> int:
    """Return how many microbatches have their activations at once, with one whose forward pass is repeated."""
    return min(work.in_flight, local.kept_microbatches + 1) if local.kept_microbatches else work.in_flight


def _waiting_on_host(model: ModelConfig, stage: StageSpec, local: LocalConfig, work: Microbatches, size: int) -> int:
    """Return the bytes that `HostStash` keeps off a GPU: the input of each block, and the stage's input and output.

    They are pinned, and torch rounds each pinned block up to a power of two.
    """
    if not local.activation_checkpointing:
        return 0
    tokens = local.rank_tokens(work.sequences, work.tokens)
    block = 1 << (tokens * size * model.boundary_width - 1).bit_length()
    if stage.head:
        return (len(stage.layers) + FINAL_NORM_COPIES) * block
    return (_with_graphs(local, work) * len(stage.layers) + 2 * work.in_flight) * block


def _gpu_temporaries(
    model: ModelConfig, stage: StageSpec, local: LocalConfig, work: Microbatches, share: float, size: int
) -> float:
    """Return what a pass takes besides the activations. The loss has ended when the blocks' backward passes begin."""
    tokens = local.rank_tokens(work.sequences, work.tokens)
    block = tokens * max(_blocks_bytes(model, stage, local, work, share, size, on_gpu=True), default=0)
    records = work.weights_apart and not (model.lora_rank or local.activation_checkpointing)
    recorded = RECORDED_SHARE * len(stage.layers) if records else 0.0
    backward = block * (BLOCK_GRADIENTS + recorded)
    backward += tile_bytes(model, size, on_gpu=True)
    if model.generic and not model.lora_rank:  # one matrix of all experts: its gradient, or the copy that stacks it
        tensors = (matrix for layer in stage.layers for matrix in model.generic.kind(layer).matrices)
        backward += size * max(
            (matrix.size * expert_share(matrix.experts, local) for matrix in tensors if matrix.experts), default=0
        )
    if not stage.head:
        return backward
    logits = chunk_tokens(tokens, model.vocab_size, model.hidden_size) * model.vocab_size * table_share(local)
    is_fetched = local.zero_stage == 3 and local.offload != "none"
    has_tiles = model.frozen != "model" and (size == FP32 or is_fetched)
    tile = size * min(GPU_TILE, model.vocab_size * model.hidden_size) if has_tiles else 0
    bytes_per_logit = 2 * FP32 + size if size < FP32 else 2 * FP32
    loss = max(logits * bytes_per_logit, logits * size + tile)
    return max(backward, loss - block * local.recomputes)


def largest_block_bytes(model: ModelConfig, stage: StageSpec, local: LocalConfig, work: Microbatches, size: int) -> int:
    """Return the most that a block keeps of one token on a GPU, if its values have `size` bytes."""
    share = rank_share(model, stage, local).dense
    return max(_blocks_bytes(model, stage, local, work, share, size, on_gpu=True), default=0)


def _blocks_bytes(
    model: ModelConfig,
    stage: StageSpec,
    local: LocalConfig,
    work: Microbatches,
    share: float,
    size: int,
    *,
    on_gpu: bool,
) -> list[int]:
    """Return what each block of a stage keeps of one token: as it was measured, or by the built-in decoder's
    formula."""
    mask_size = size if local.context_parallel == 1 else 0  # otherwise documents attend one by one, without a mask
    measured = [
        costs.kept(work.tokens, is_bf16=size < FP32) + mask_size * _mask_values(model, costs, work.tokens)
        for costs in model.measured(stage.layers)
    ]
    if model.generic and local.tensor_parallel > 1:
        norms = _norm_bytes(model, stage, size)
        measured = [round(share * block + (1 - share) * min(block, norms)) for block in measured]
    blocks = measured or [_block_bytes(model, local, share, size, on_gpu=on_gpu)] * len(stage.layers)
    if local.context_parallel == 1:
        return blocks
    exchanged = round(size * model.num_heads * share * model.head_size)  # attention's output is kept on both sides
    return [block + exchanged for block in blocks]


def _norm_bytes(model: ModelConfig, stage: StageSpec, size: int) -> int:
    """Return what a layer of transformers keeps of a token for the norms of the residual stream, which no rank splits.

    Each has its input in fp32, the normalised values, and its output.
    """
    assert model.generic is not None
    tensors = model.generic.kind(stage.first_layer).tensors
    norms = sum(tensor.shape == (model.hidden_size,) and tensor.path.endswith("weight") for tensor in tensors)
    return norms * (FP32 + 2 * size) * model.hidden_size


def _mask_values(model: ModelConfig, costs: LayerCosts, tokens: int) -> int:
    """Return the extra values per token that transformers' attention keeps with document masks.

    They are a row of the mask, and a copy of the keys and values for each query head.
    """
    if not (model.mask_documents and costs.cache):
        return 0
    return tokens + costs.cache // FP32 * max(0, model.num_heads // model.num_kv_heads - 1)


def _block_bytes(model: ModelConfig, local: LocalConfig, share: float, size: int, *, on_gpu: bool) -> int:
    """Return what a block keeps of one token for its backward pass, if its values have `size` bytes."""
    # The two norms keep input and output; with sequence parallelism, the inputs of this rank's tokens only.
    norms = (2 + 2 / local.tensor_parallel if local.sequence_parallel else 4) * model.hidden_size
    # Attention keeps queries, keys, values and output. Without flash attention, a GPU repeats keys and values.
    kv_heads = model.num_heads if on_gpu and size == FP32 else model.num_kv_heads
    heads = (3 if model.family == "qwen3" else 2) * (model.num_heads + kv_heads)
    columns = round(model.intermediate_size * share)
    values = norms + heads * model.head_size * share + 4 * columns
    if local.context_parallel > 1:  # ranks that read the same key head each have it
        values += 2 * max(0.0, local.context_parallel - kv_heads * share) * model.head_size
    if model.mask_documents:
        # Documents need the angles of each token. Where they attend one by one, that also keeps a copy of the output.
        values += (model.num_heads * share + 2 * FP32 / size) * model.head_size
    if model.lora_rank:  # a frozen matrix keeps its input only for an adapter
        adapted = set(adapted_matrices(model))
        unused = sum(
            adapted.isdisjoint(readers) for readers in (("q_proj", "k_proj", "v_proj"), ("gate_proj", "up_proj"))
        )
        unused_columns = 0 if "down_proj" in adapted else columns
        values += len(adapted) * model.lora_rank - unused * model.hidden_size - unused_columns
    return model.block_activations or round(size * values)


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
    tokens = local.rank_tokens(work.sequences, work.tokens)
    flying = 1 if stage.head else _with_graphs(local, work)
    size = 2 if is_bf16 else FP32
    layers = len(stage.layers)
    columns = round(model.intermediate_size * share)
    blocks = _blocks_bytes(model, stage, local, work, share, size, on_gpu=on_gpu)
    block = max(blocks, default=0)
    if local.activation_checkpointing and on_gpu:  # the inputs of the blocks wait on the host; one comes back early
        kept = 4 * size * model.boundary_width + block
    elif local.activation_checkpointing:  # inputs of the blocks; one block is computed again, and has gradients
        kept = flying * sum(round(CHECKPOINT_SHARE * block_bytes) for block_bytes in blocks) + 2 * block
    else:
        # Inputs and output gradients of the linear layers keep 8 values of D for a token, and 5 of F.
        recorded = FP32 * (8 * model.hidden_size + 5 * columns) if work.weights_apart and not model.lora_rank else 0
        recorded = block if recorded and model.generic else recorded
        kept = flying * sum(blocks) + layers * (work.in_flight - flying) * recorded
    if not (stage.head or (local.activation_checkpointing and on_gpu)):  # the others keep their input and output
        kept += (work.in_flight - flying) * 2 * size * model.boundary_width
    logits = LOGIT_COPIES * FP32 * round(model.vocab_size * table_share(local)) if stage.head and not on_gpu else 0
    return tokens * kept + chunk_tokens(tokens, model.vocab_size, model.hidden_size) * logits


def _sum(*parts: MemoryParts) -> MemoryParts:
    return MemoryParts(*map(sum, zip(*(vars(part).values() for part in parts), strict=True)))
