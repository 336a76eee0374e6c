"""What a microbatch asks of a card on the eager path, and how long that takes by a roofline.

The counts follow the engine's kernels, and `scripts/bench card` checks them. No card has been timed. The compiled path
should be faster, but it is not priced until a card has shown by how much.

Legend: D hidden size, F intermediate size, Q values of a token's queries, K values of its keys.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from orchestrator.planning.machines.participant import Card
from sharding.codecs.formats import Format
from sharding.config import ModelConfig
from sharding.plan.keeping import Keeping
from sharding.plan.partition import StageSpec
from sharding.plan.presets import matrix_parameters
from sharding.plan.split_times import HOST_BYTES_PER_S

DOCUMENT_TOKENS = 860
"""With `model.mask_documents`, the mean token is assumed to lie in a document of this length, as in web text."""
ATTENTION_BACKWARD = 2.5
"""Flash attention computes two products forward, and five backward."""

# The values that the kernels of a block read and write for a token, as multiples of (D, F, Q, K).
FORWARD_VALUES = (10, 5, 11, 9)
RECOMPUTED_VALUES = (7, 5, 11, 9)
BACKWARD_VALUES = (25, 9, 14, 16)

SUM_BYTES = 10
"""Adding a parameter's gradient to its sum in fp32 moves this many bytes."""
LOGIT_BYTES = 38
"""The loss and its gradient move this many bytes for each logit."""

# What one side of a boundary does for a token, in both directions together.
TRANSFORM_BYTES = 490
"""The bytes that `transform` moves for each channel."""
SENDER_PRODUCTS = 7
RECEIVER_PRODUCTS = 3
"""Its products in fp32 with a square matrix of its channels, where activations are sent and where they arrive."""
ROUNDING_BYTES = 60
"""The bytes that any other codec moves for each channel. This is assumed, not counted."""

ATTENTION_SHARE = 0.63
"""Attention is assumed to reach this share of the speed of large matrix products."""


@dataclass(frozen=True)
class CardWork:
    """The work of one microbatch, forward and backward."""

    product_flops: float
    """Matrix products in the compute type, without attention."""
    attention_flops: float
    fp32_flops: float
    """The codec's products."""
    other_bytes: float
    """What all other kernels read and write in the card's memory."""
    offloaded_bytes: float
    """Activations that go to the host, and come back."""

    def seconds(self, card: Card) -> float:
        """Return how long it takes. Kernels run one after the other, and copies beside them on their own stream."""
        products_s = (self.product_flops + self.attention_flops / ATTENTION_SHARE) / card.flops
        kernels_s = products_s + self.fp32_flops / card.fp32_flops + self.other_bytes / card.bytes_per_s
        return max(kernels_s, self.offloaded_bytes / HOST_BYTES_PER_S)


def is_counted(model: ModelConfig) -> bool:
    """Whether the counts hold for a model. They are those of the built-in decoder, with all weights trained."""
    return not (model.generic or model.has_custom_layers or model.lora_rank)


def card_work(
    model: ModelConfig,
    stage: StageSpec,
    boundaries: Sequence[Format],
    keeping: Keeping,
    *,
    sequences: int,
    seq_len: int,
    value_bytes: int,
) -> CardWork:
    """Return the work of a microbatch in a stage.

    Args:
        model: one that `is_counted`.
        stage: of that model.
        boundaries: the format in which the stage sends at each of its boundaries, first at that to the stage before.
        keeping: which blocks keep their activations. The others are recomputed.
        sequences: of the microbatch.
        seq_len: the tokens of each.
        value_bytes: of the compute type.
    """
    tokens = sequences * seq_len
    layers = len(stage.layers)
    recomputed = layers - keeping.blocks
    queries = model.num_heads * model.head_size
    widths = (model.hidden_size, model.intermediate_size, queries, model.num_kv_heads * model.head_size)
    matrices = matrix_parameters(model)
    head = stage.head * model.vocab_size * model.hidden_size

    def values(multiples: Sequence[int]) -> int:
        return sum(multiple * width for multiple, width in zip(multiples, widths, strict=True))

    # The backward pass does not need the result of a block's last product, so that is never recomputed.
    down = model.hidden_size * model.intermediate_size
    products = 2 * (3 * (layers * matrices + head) + recomputed * (matrices - down))
    attended = min(seq_len, DOCUMENT_TOKENS) if model.mask_documents else seq_len
    attention = 2 * queries * attended * ((1 + ATTENTION_BACKWARD) * layers + recomputed)

    moved = layers * (values(FORWARD_VALUES) + values(BACKWARD_VALUES)) + recomputed * values(RECOMPUTED_VALUES)
    token_bytes = value_bytes * moved + stage.head * LOGIT_BYTES * model.vocab_size
    fp32_products = 0
    sides = [RECEIVER_PRODUCTS] * (not stage.embedding) + [SENDER_PRODUCTS] * (not stage.head)
    for boundary, codec_products in zip(boundaries, sides, strict=True):
        channels = boundary.basis_channels or boundary.row_channels
        fp32_products += codec_products * 2 * channels**2
        token_bytes += max(TRANSFORM_BYTES * channels, ROUNDING_BYTES * model.boundary_width)

    weight_bytes = SUM_BYTES * (layers * matrices + head)
    offloaded = 2 * (recomputed + 2 - stage.head) * value_bytes * model.boundary_width if keeping.offloads else 0
    return CardWork(
        product_flops=tokens * products,
        attention_flops=tokens * attention,
        fp32_flops=tokens * fp32_products,
        other_bytes=tokens * token_bytes + weight_bytes,
        offloaded_bytes=tokens * offloaded,
    )
