"""How much of a microbatch a GPU keeps for the backward pass, with `local.activation_checkpointing=auto`. No torch.

`estimate_memory` gives the least that a shard needs: every block is recomputed, and its input waits in the machine's
memory. What a GPU has beyond that is its *room*. The engine hands it to the microbatches as they come, and a plan
divides it among those in flight. Both keep about the same number of blocks.
"""

from __future__ import annotations

from dataclasses import dataclass

from sharding.config import ModelConfig
from sharding.local_config import LocalConfig
from sharding.plan.memory import ALLOCATOR_GAPS, FP32, Microbatches, largest_block_bytes
from sharding.plan.partition import StageSpec

UNUSED_SHARE = 0.15
"""This share of a GPU's memory never counts as room. It is left for estimation errors and other programs."""


@dataclass(frozen=True)
class Keeping:
    """What becomes of a microbatch's activations. The default needs the least memory."""

    blocks: int = 0
    """This many of the stage's last blocks keep their activations. The others are recomputed."""
    offloads: bool = True
    """Whether the inputs of recomputed blocks, and the stage's input and output, wait in the machine's memory."""
    nbytes: int = 0
    """The room that this takes."""


@dataclass(frozen=True)
class TokenBytes:
    """What one token takes in a stage on a GPU."""

    layers: int
    block: int
    """The bytes that a block keeps for its backward pass."""
    boundary: int
    """The bytes of a block's input."""

    @classmethod
    def of(cls, model: ModelConfig, stage: StageSpec, local: LocalConfig, work: Microbatches) -> TokenBytes:
        """Return the sizes in a stage. With `local.dtype=auto`, the GPU is assumed to compute in bf16."""
        size = 2 if local.compute_type(model.dtype, has_bf16=True) == "bf16" else FP32
        block = round((1 + ALLOCATOR_GAPS) * largest_block_bytes(model, stage, local, work, size))
        return cls(len(stage.layers), max(1, block), size * model.boundary_width)

    def keeping(self, tokens: int, room: float) -> Keeping:
        """Return the most that a microbatch can keep in this many bytes. Recomputing costs more than offloading."""
        blocks = min(self.layers, max(0, int(room // (tokens * self.block))))
        kept = tokens * blocks * self.block
        inputs = tokens * (self.layers - blocks + 2) * self.boundary  # + 2: the stage's input and output
        if kept + inputs > room:
            return Keeping(blocks, offloads=True, nbytes=kept)
        return Keeping(blocks, offloads=False, nbytes=kept + inputs)


def room_on_card(card_bytes: float, least_bytes: float) -> int:
    """Return the spare bytes of a GPU with `card_bytes` of memory, if the shard needs at least `least_bytes`."""
    return max(0, round((1 - UNUSED_SHARE) * card_bytes - least_bytes))


def planned_keeping(
    model: ModelConfig, stage: StageSpec, local: LocalConfig, work: Microbatches, room: float
) -> Keeping:
    """Return what each of the microbatches in flight keeps on a GPU with this `room_on_card`, for any `local`."""
    sizes = TokenBytes.of(model, stage, local, work)
    tokens = local.rank_tokens(work.sequences, work.tokens)
    if not local.activation_checkpointing:
        return Keeping(sizes.layers, offloads=False)
    if local.activation_checkpointing != "auto":
        return Keeping()
    # The last stage holds the activations of only one microbatch at a time.
    return sizes.keeping(tokens, room if stage.head else room / max(1, work.in_flight))
