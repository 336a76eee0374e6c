"""Decides, before memory is allocated, whether a participant expects the tensors that a peer announces.

A faulty or hostile peer could exhaust memory or crash the shards with wrong tensors. So the transport passes each
message's header, with the dtypes and shapes (`specs`) of its tensors, to `check`, and skips the tensors if that
objects. `wrong_values` then looks at those that have arrived. Every check returns the reason for a refusal, or None.

Activations and their gradients cross a stage's boundary. Averaging and state transfers send *chunks* of a stage's flat
gradient or state. *Columns* are further per-token values that travel with the labels.

`check` tells these kinds of message apart:

    message                       sender             tensors
    chunk of a file or snapshot   any peer           bytes
    Forward                       previous stage     inputs, labels [B, T], (counted tokens [B]), (columns [B, T, W])
    Backward                      next stage         the gradient of this stage's output
    GradientSlice, StateChunk     a replica          one chunk of float32, or bytes if averages are quantized
    CopiedPass, RequestedChunk    see their classes  an extension's copy of a pass, or a chunk that was asked for

B is the microbatch size, and T is `seq_len` or a shorter, *trimmed* length. The *counted tokens* are the number of the
step's tokens that count for the loss. They are sent if not all tokens count, or if there are columns.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Protocol

from actors.interface.counted_tokens import TRIMMED_TO, columns_in, loss_terms, plain_ids, positions, split_labels
from actors.interface.direct_links import has_direct_links
from actors.interface.spec import ParticipantSpec
from actors.steps.averaging.formats import rounding_to
from actors.steps.averaging.messages import GradientSlice, RequestedChunk
from actors.steps.consensus.schema import Message
from actors.steps.consensus.timeline import follows, step_of
from actors.steps.pipeline.messages import Backward, CopiedPass, Forward
from actors.steps.recovery.chunking import Chunking, state_chunk_size
from actors.steps.recovery.download import FILE_CHUNK_BYTES
from actors.steps.recovery.transfer_messages import StateChunk, TransferKind, transfer_kind
from actors.steps.shared.arrays import largest_chunk
from actors.steps.shared.endpoints import Handle
from actors.steps.shared.setup import StepSetup
from actors.steps.shared.shard_jobs import Purpose
from actors.transport.wire.frame import MAX_PAYLOAD
from actors.transport.wire.values import Array, TensorSpec
from checkpoint.states.snapshot_folder import SNAPSHOT_BLOCK_BYTES
from sharding.codecs.formats import Direction, message_format, token_dtype
from sharding.codecs.gradient_layout import gradient_layout
from sharding.codecs.preparation import codec_for
from sharding.columns import are_finite, columns_of, packed_width
from sharding.extensions import Hook
from sharding.plan.partition import stage_parameters
from sharding.plan.steering import StepSettings

# Bounds of `most_kept`.
MIN_KEPT = 8 << 20
MAX_KEPT_BYTES = 256 << 20

KEPT_MESSAGES = 8


def most_kept(spec: ParticipantSpec) -> int:
    """Return how many bytes of tensors a participant keeps of one peer before it stops reading: a few messages.

    With less, shards wait for the network; with more, a peer that floods takes more memory.
    """
    return min(MAX_KEPT_BYTES, max(MIN_KEPT, KEPT_MESSAGES * _activation_bytes(spec)))


def largest_payload(spec: ParticipantSpec) -> int:
    """Return how many bytes of tensors a message may have.

    With direct links, the limit covers a whole activation with its labels, which is sent this way if its link fails.
    """
    if not has_direct_links(spec):
        return MAX_PAYLOAD
    # All int32: for each token a label and the columns, and for each sample the number of counted tokens.
    planes = 1 + packed_width(columns_of(spec.train))
    labels = 4 * spec.train.microbatch_size * (planes * spec.train.seq_len + 1)
    return max(MAX_PAYLOAD, _activation_bytes(spec) + labels)


def _activation_bytes(spec: ParticipantSpec) -> int:
    shape = (spec.train.microbatch_size, spec.train.seq_len, spec.model.boundary_width)
    sizes = [
        sum(
            TensorSpec(array.dtype, array.shape).nbytes
            for array in message_format(spec.codec, spec.model, direction).arrays(shape)
        )
        for direction in Direction
    ]
    return max(sizes)


class ExtensionAdmission(Protocol):
    """The policy for the tensors of an extension's messages."""

    messages: type
    """The base class of those messages."""

    def check(self, stage: int, message: object, specs: tuple[TensorSpec, ...]) -> str | None:
        """Return why these tensors from a replica of `stage` are not expected, None if they are."""

    def wrong_values(self, tensors: tuple[Array, ...]) -> str | None:
        """Return what is impossible in tensors that were admitted, None if nothing is."""


_EXTENSIONS: Hook[Callable[[ParticipantSpec], ExtensionAdmission | None]] = Hook(
    "actors", "participant_hooks", "tensor_admission"
)
"""Called again whenever the participant gets another stage."""


def _admissions_of_extensions(spec: ParticipantSpec) -> list[ExtensionAdmission]:
    return [admission for make in _EXTENSIONS.all() if (admission := make(spec)) is not None]


class TensorAdmission:
    """The receiver's policy for tensors.

    Args:
        spec: of this participant.
        stage_of: returns the stage that a peer serves, None if it is unknown.
    """

    def __init__(self, spec: ParticipantSpec, stage_of: Callable[[str], int | None]) -> None:
        self._spec = spec
        self._stage_of = stage_of
        self._extensions = _admissions_of_extensions(spec)
        self.settings: Callable[[], StepSettings | StepSetup] = lambda: spec.steering.newest
        """Returns the settings of the step under way."""
        self.slot: Callable[[], float] = lambda: math.inf
        """Returns the slot that is to be decided. Work that is planned in a later one may have other settings."""
        self.gradient_length = 0
        """Elements of the stage's flat gradient; 0 until the shards are built."""
        self.state_length = 0
        """Elements of the stage's flat state; 0 until the shards are built."""

    def serve(self, spec: ParticipantSpec) -> None:
        """Switch to another stage, whose gradient and state lengths are not known yet."""
        self._spec = spec
        self._extensions = _admissions_of_extensions(spec)
        self.gradient_length = self.state_length = 0

    def check(self, peer_id: str, message: object, specs: tuple[TensorSpec, ...], step_id: int) -> str | None:
        """Return why a message with these tensors is not expected, None if it is. `step_id`: of the step under way."""
        stage = self._stage_of(peer_id)
        transfer = transfer_kind(message)
        if transfer is TransferKind.FILE:  # a keeper has files of other stages, too
            fits = all(spec.dtype == "uint8" and math.prod(spec.shape) <= FILE_CHUNK_BYTES for spec in specs)
            return None if fits and self._spec.checkpoint.keepers else f"{_listed(specs)} is no chunk of a file"
        if transfer is TransferKind.SNAPSHOT:
            fits = all(spec.dtype == "uint8" and math.prod(spec.shape) <= SNAPSHOT_BLOCK_BYTES for spec in specs)
            return None if fits and self._spec.copies_snapshots else f"{_listed(specs)} is no chunk of a snapshot"
        if stage is None:
            return "the sender serves no stage"
        # An extension judges the tensors of its own messages.
        if specs and not isinstance(message, Message):
            owner = self._owner(message)
            return "nothing in this run takes them" if owner is None else owner.check(stage, message, specs)
        # A run that only serves still sends a stage's state to newcomers.
        if not self._spec.trains and specs and not isinstance(message, StateChunk):
            return "this run does not train"
        own_stage = self._spec.stage.index
        if isinstance(message, CopiedPass):  # another replica's pass, to be recomputed here as a spot check
            if message.checked_stage != own_stage or message.boundary not in (own_stage - 1, own_stage):
                return f"a record of boundary {message.boundary}, and this is stage {own_stage}"
            first_boundary = 0 if message.is_gradient else -1  # token ids cross boundary -1, and have no gradient
            is_boundary = first_boundary <= message.boundary < self._spec.layout.stages - 1
            if not self._spec.consensus.check_share or not is_boundary:
                return "no such record is checked"
            return self._check_copied_pass(message.original(), specs, step_id)
        if isinstance(message, Forward | Backward | GradientSlice) and not self._is_near(message.step_id, step_id):
            return "it belongs to a step that is not under way"
        match message:
            case Forward():
                if message.stage != own_stage or (own_stage > 0 and stage != own_stage - 1):
                    return f"an activation for stage {message.stage} from stage {stage}, and this is stage {own_stage}"
                return self._check_pass(message, specs)
            case Backward():
                if message.stage != own_stage or stage != own_stage + 1:
                    return f"a gradient for stage {message.stage} from stage {stage}, and this is stage {own_stage}"
                return self._check_pass(message, specs)
            case GradientSlice() | StateChunk():
                if stage != own_stage:
                    return f"values of stage {stage}, and this is stage {own_stage}"
                return (
                    self._check_weights(specs)
                    if transfer is TransferKind.WEIGHTS
                    else self._check_chunk(message, specs)
                )
            case RequestedChunk():
                if stage != own_stage - message.stages_before:
                    return f"values of stage {stage}, and this is stage {own_stage}"
                return self._check_requested(message, specs)
            case _:
                return None

    def _owner(self, message: object) -> ExtensionAdmission | None:
        for extension in self._extensions:
            if isinstance(message, extension.messages):
                return extension
        return None

    def _check_requested(self, message: RequestedChunk, specs: tuple[TensorSpec, ...]) -> str | None:
        """Check a chunk that the protocol has asked for. Only bounds are checked: the protocol knows the exact size."""
        if not message.may_be_requested(self._spec.averaging) or not self.gradient_length:
            return "no such values were asked for"
        if len(specs) == 1 and specs[0].dtype == "float32" and len(specs[0].shape) == 1:
            fits = 0 < specs[0].shape[0] <= min(largest_chunk(self.gradient_length), self.gradient_length)
            return None if fits else f"{_listed(specs)} is no chunk of a vector of {self.gradient_length}"
        if message.rounded_chunk is not None and self._spec.averaging.bits < 32:
            return self._check_rounded(message.rounded_chunk, specs)
        return "a part of a vector has to be one vector of float32"

    def _is_near(self, their_step: int, step_id: int) -> bool:
        """Whether a peer's step is this one, at most one round ahead, or on the timeline after the next rollback."""
        return step_id <= their_step <= step_id + self.settings().averaging.interval or follows(step_id, their_step)

    def _check_copied_pass(
        self, message: Forward | Backward, specs: tuple[TensorSpec, ...], step_id: int
    ) -> str | None:
        """Check the tensors of another replica's pass, which may also belong to a step that has just ended.

        An honest copy may arrive just after the commit, and that is no reason to report its sender.
        """
        is_near = self._is_near(message.step_id, step_id) or self._is_near(step_id, message.step_id)
        return self._check_pass(message, specs) if is_near else "it belongs to a step that is not under way"

    def _check_pass(self, message: Forward | Backward, specs: tuple[TensorSpec, ...]) -> str | None:
        """Return how tensors differ from those that cross the message's boundary.

        Backward carries the gradient. Forward carries the inputs (token ids for stage 0), the labels, and then perhaps
        the counted tokens and the columns. With direct links, a *handle*, which says where to fetch the tensor, may
        replace an activation or gradient.
        """
        # A step that scores the reference model sends back one score for each sample, instead of a gradient.
        if isinstance(message, Backward) and self._spec.codec_steps.scores(step_of(message.step_id)):
            scores = TensorSpec("float32", (self._spec.train.microbatch_size,))
            return self._check_index(message, Purpose.TRAIN) or _difference(specs, (scores,))
        handle = TensorSpec("int64", (self._spec.train.microbatch_size, len(Handle)))
        handles = (handle,) if self._spec.direct is not None and specs[:1] == (handle,) else ()
        if isinstance(message, Backward):
            expected = handles or self._boundary(message.boundary, message, self._length(specs[:1]))
            return self._check_index(message, Purpose.TRAIN) or _difference(specs, expected)
        width = packed_width(columns_of(self._spec.train))
        if width:  # the columns come last
            length = self._length(specs[-1:])
        elif specs and len(specs[-1].shape) == 1:  # the counted tokens come last, after the labels
            length = self._length(specs[-2:-1])
        else:
            length = self._length(())
        tokens = self._token_ids(length)
        inputs: tuple[TensorSpec, ...] = (tokens,)
        if message.stage != 0:
            inputs = handles or self._boundary(message.boundary, message, length)
        expected = (*inputs, tokens)  # the labels come last
        counted = TensorSpec("int32", tokens.shape[:1])
        if width or (len(specs) == len(expected) + 1 and specs[-1] == counted):
            expected = (*inputs, TensorSpec("int32", tokens.shape), counted)  # see `split_labels`
        if width:
            expected = (*expected, TensorSpec("int32", (*tokens.shape, width)))
        return self._check_index(message, message.purpose) or _difference(specs, expected)

    def wrong_values(self, message: object, tensors: tuple[Array, ...]) -> str | None:
        """Return what is impossible in tensors that were admitted, None if nothing is.

        Shards end with an error if a token id is outside the vocabulary. Too few counted tokens would give a
        microbatch more weight than its whole step has.
        """
        if (owner := self._owner(message)) is not None:
            return owner.wrong_values(tensors)
        if isinstance(message, CopiedPass):
            message = message.original()
        if not isinstance(message, Forward):
            return None
        vocab_size = self._spec.model.vocab_size
        inputs, labels, counted = split_labels(tensors)
        ids = (*(inputs if message.stage == 0 else ()), labels if counted is None else plain_ids(labels))
        if any(array.size and not 0 <= array.min() <= array.max() < vocab_size for array in ids):
            return f"token ids outside the vocabulary of {vocab_size}"
        if counted is None:
            return None
        if (columns := columns_in(tensors)) is not None and not are_finite(columns_of(self._spec.train), columns):
            return "a column has a value that is not finite"
        # The step counts at least this microbatch's tokens, and at most all its positions. Each sample repeats the
        # number.
        least = max(1, loss_terms(self._spec.train, labels))
        most = positions(self.settings().train, message.purpose)
        fits = least <= counted <= most and bool((tensors[len(inputs) + 1] == counted).all())
        return None if fits else f"the step's counted tokens have to be one number from {least} to {most}"

    def _check_weights(self, specs: tuple[TensorSpec, ...]) -> str | None:
        """Check a chunk of LoRA's frozen weights. The protocol checks the exact size, which depends on their dtypes."""
        model = self._spec.model
        length = stage_parameters(model, self._spec.stage) if model.lora_rank else 0
        is_vector = len(specs) == 1 and specs[0].dtype == "float32" and len(specs[0].shape) == 1
        fits = is_vector and 0 < specs[0].shape[0] <= min(largest_chunk(length), length)
        return None if fits else f"{_listed(specs)} is no chunk of this stage's frozen weights"

    def _check_chunk(self, message: GradientSlice | StateChunk, specs: tuple[TensorSpec, ...]) -> str | None:
        """Check a chunk of the stage's state, or of a gradient or average, which may be rounded to fewer bits."""
        is_state = isinstance(message, StateChunk) and message.part is TransferKind.STATE
        length = self.state_length if is_state else self.gradient_length
        # A step that calibrates the codec or scores the reference model sums another vector, and never quantizes it.
        if length and not is_state and self._spec.codec_steps.prepares(_averaged_step(message)):
            length = self._spec.prepared_values(_averaged_step(message))
        elif length and not is_state and self._spec.averaging.bits < 32:
            is_exact = isinstance(message, StateChunk) and [spec.dtype for spec in specs] == ["float32"]
            if not is_exact:  # the average of a single replica is not rounded
                return self._check_rounded(message.chunk, specs)
        if len(specs) != 1 or specs[0].dtype != "float32" or len(specs[0].shape) != 1:
            return "a part of a vector has to be one vector of float32"
        size = specs[0].shape[0]
        if is_state:
            fits = size > 0 and size == Chunking(length, state_chunk_size(length)).elements(message.chunk)
        else:
            fits = 0 < size <= min(largest_chunk(length), length) and 0 <= message.chunk < max(1, length)
        return None if fits else f"chunk {message.chunk} with {size} elements does not fit a vector of {length}"

    def _check_rounded(self, chunk: int, specs: tuple[TensorSpec, ...]) -> str | None:
        """Check a quantized chunk. The protocol checks the exact size, which depends on the number of replicas."""
        spec = self._spec
        layout = gradient_layout(spec.model, spec.stage, spec.codec).of_length(self.gradient_length)
        is_bytes = len(specs) == 1 and specs[0].dtype == "uint8" and len(specs[0].shape) == 1
        fits = is_bytes and 0 < specs[0].shape[0] <= rounding_to(spec.averaging.bits).largest_chunk_bytes(layout)
        if fits and 0 <= chunk < self.gradient_length:
            return None
        return f"{_listed(specs)} is no chunk {chunk} of an average with {spec.averaging.bits} bits"

    def _check_index(self, message: Forward | Backward, purpose: Purpose) -> str | None:
        """Check that the step or round has a microbatch with the message's index."""
        index = message.index
        if message.route.plan[0] > self.slot():  # planned in a later slot; the protocol checks it then
            return None
        settings = self.settings()
        validations = self._spec.codec_steps.most_validations(settings.train.validation_microbatches)
        trained = settings.train.num_microbatches * settings.averaging.interval
        count = trained if purpose is Purpose.TRAIN else validations
        return None if 0 <= index < count else f"there is no {purpose} microbatch {index}"

    def _length(self, by_token: tuple[TensorSpec, ...]) -> int:
        """Return the sequence length to expect: that of the tensor if it is a valid trimmed length, else `seq_len`."""
        full = self._spec.train.seq_len
        length = by_token[0].shape[1] if by_token and len(by_token[0].shape) > 1 else full
        return length if 0 < length < full and length % TRIMMED_TO == 0 else full

    def _token_ids(self, length: int) -> TensorSpec:
        train = self._spec.train
        return TensorSpec(token_dtype(self._spec.model.vocab_size), (train.microbatch_size, length))

    def _boundary(self, boundary: int, message: Forward | Backward, length: int) -> tuple[TensorSpec, ...]:
        """Return the dtypes and shapes that the boundary's codec makes of this message's activation or gradient."""
        spec = self._spec
        train = self._spec.train
        validates = isinstance(message, Forward) and message.purpose is Purpose.VALIDATE
        coding = spec.codec_steps.coding(step_of(message.step_id), message.index if validates else -1)
        arrays = message_format(
            codec_for(coding, spec.codec.at(boundary)),
            spec.model,
            Direction.FORWARD if isinstance(message, Forward) else Direction.BACKWARD,
        ).arrays((train.microbatch_size, length, spec.model.boundary_width))
        return tuple(TensorSpec(array.dtype, array.shape) for array in arrays)


def _averaged_step(message: GradientSlice | StateChunk) -> int:
    return step_of(message.step_id) if isinstance(message, GradientSlice) else message.commit - 1


def _difference(specs: tuple[TensorSpec, ...], expected: tuple[TensorSpec, ...]) -> str | None:
    """Return how the tensors differ from the expected ones, None if they do not."""
    return None if specs == expected else f"expected {_listed(expected)}, got {_listed(specs)}"


def _listed(specs: tuple[TensorSpec, ...]) -> str:
    return ", ".join(f"{spec.dtype}{list(spec.shape)}" for spec in specs) or "nothing"
