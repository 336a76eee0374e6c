"""The tensors that a participant expects for generation. Which route they belong to is checked by its protocol."""

from __future__ import annotations

from actors.inference.serving.messages import MAX_PIECES, MAX_ROWS, PIECE, Activations, ServingMessage
from actors.inference.serving_setup import kept_channels, max_context, row_bits
from actors.interface.spec import ParticipantSpec
from actors.transport.wire.values import Array, TensorSpec
from sharding.codecs.formats import QuantizedFormat
from sharding.dtypes import DTYPES
from sharding.generation.batch import CODEC_BLOCK, input_width


class ServingAdmission:
    """Implements `ExtensionAdmission` for one stage's prompts or activations."""

    messages: type = ServingMessage

    def __init__(self, spec: ParticipantSpec) -> None:
        self._spec = spec
        self._width = input_width(spec.model, spec.stage, kept_channels(spec))
        self._types = [DTYPES[name].wire_name for name in (spec.model.dtype, "bf16")]
        """A replica that computes in bf16 sends that."""
        if bits := row_bits(spec):
            arrays = QuantizedFormat(bits, CODEC_BLOCK).arrays((self._width,))
            self._types = ["uint8"]
            self._width = sum(array.nbytes for array in arrays)

    def check(self, stage: int, message: object, specs: tuple[TensorSpec, ...]) -> str | None:
        """Return why these tensors from a replica of `stage` are not expected, None if they are."""
        spec = self._spec
        own = self._spec.stage.index
        if not isinstance(message, Activations):
            is_ids = len(specs) == 1 and specs[0].dtype == "int32" and len(specs[0].shape) == 1
            fits = own == 0 and is_ids and 0 < specs[0].shape[0] < max_context(spec)
            return None if fits else f"it is no prompt that stage {own} could take"
        if stage != own - 1:
            return f"activations from stage {stage}, and this is stage {own}"
        sizes = [piece.tokens for piece in message.pieces]
        if not (0 < len(sizes) <= MAX_PIECES and 0 < min(sizes) <= max(sizes) <= PIECE and sum(sizes) <= MAX_ROWS):
            return "its pieces are no batch"
        rows = sum(sizes)
        dtype = specs[-1].dtype if specs[-1].dtype in self._types else self._types[0]
        fits = specs == (TensorSpec("int32", (rows,)), TensorSpec(dtype, (rows, self._width)))
        return None if fits else f"expected int32[{rows}], {dtype}[{rows}, {self._width}]"

    def wrong_values(self, tensors: tuple[Array, ...]) -> str | None:
        """Return what is impossible in tensors that were admitted, None if nothing is."""
        vocab_size = self._spec.model.vocab_size
        if tensors and not 0 <= tensors[0].min() <= tensors[0].max() < vocab_size:
            return f"token ids outside the vocabulary of {vocab_size}"
        return None
