"""Runs one microbatch through a stage, and keeps what its backward pass needs.

`StagePasses` decodes the input, tests it for values that are not finite, and calls the stage's module. Training,
validation, calibration and checks all use it. `StepWork` records which microbatches are in flight and which are
counted. The *room* is the GPU memory that is free for their activations.

With context parallelism, each rank computes some tokens of every row (`context.share`), and all ranks get the same ids
and labels. If the codecs encode each token by itself (`is_by_token`), a rank's messages have only its own tokens.
Otherwise every rank decodes and encodes whole rows, which are cut before the module and gathered after it.

Legend: B batch, T tokens, D channels at a boundary.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TypeVar

import torch
import torch.distributed as dist
from torch import Tensor

from sharding.codecs.base import Array, Arrays, Codec, Known
from sharding.codecs.shared_memory import on_device
from sharding.engine.card_room import CardRoom
from sharding.engine.host_stash import HostStash
from sharding.engine.stage_codecs import StageCodecs
from sharding.finite import FiniteGuard
from sharding.measurement.stopwatch import Activity, Stopwatch
from sharding.model.custom_loss import CustomLoss, MicrobatchLoss
from sharding.model.dropout import AdapterDropout
from sharding.model.head import Objective
from sharding.model.interface import NO_CONTEXT, PassContext, StageModule
from sharding.model.named_sums import PassSums
from sharding.model.preference import PreferenceLoss
from sharding.model.row_keys import RowKeys
from sharding.parallel.context import TokenShare
from sharding.parallel.group import ALONE, RankGroup
from sharding.parallel.weight_gradients import Key, WeightGradients
from sharding.plan.codec_steps import Coding
from sharding.plan.pairs import PassId
from sharding.plan.partition import StageSpec
from sharding.train_config import TrainConfig


@dataclass(frozen=True)
class StageInput:
    """A microbatch as a stage has received it."""

    x: Tensor
    """Token ids on the first stage, and else the decoded activation."""
    message: Arrays
    """The input as it came over the link, still encoded."""
    known: Known
    context: PassContext = NO_CONTEXT
    id: PassId | None = None
    sums: PassSums | None = None
    """Collects the named sums of a training pass."""


@dataclass(frozen=True)
class Microbatch:
    """What a stage keeps of a microbatch until its backward pass."""

    x: Tensor
    y: Tensor
    known: Known
    received: Arrays
    """The encoded message in which `x` came."""
    sent: Arrays = ()
    """The encoded message in which `y` was sent."""
    context: PassContext = NO_CONTEXT
    id: PassId | None = None
    sums: PassSums | None = None
    on_host: tuple[Tensor, ...] = ()
    """The values of `x` and `y`, while these wait outside the GPU."""


@dataclass
class StepWork:
    """Which microbatches wait for their backward pass, and which are in the accumulated gradient."""

    in_flight: dict[Key, Microbatch] = field(default_factory=dict)
    counted: set[Key] = field(default_factory=set)
    stepped: int = 0
    """The number of counted microbatches that inner steps have already used."""

    @property
    def with_graphs(self) -> int:
        """The number of microbatches in flight whose forward pass need not be repeated."""
        return sum(microbatch.y.requires_grad for microbatch in self.in_flight.values())

    @property
    def room_taken(self) -> int:
        """The bytes of GPU memory that the microbatches in flight occupy."""
        return sum(_room_taken(microbatch) for microbatch in self.in_flight.values())

    def drop_graphs(self) -> None:
        """Call this when the weights are written to: the forward passes in flight then have to be repeated."""
        self.in_flight = {key: replace(kept, y=kept.y.detach()) for key, kept in self.in_flight.items()}

    def clear(self) -> None:
        """Forget all microbatches."""
        self.in_flight = {}
        self.counted = set()
        self.stepped = 0


def _room_taken(microbatch: Microbatch) -> int:
    keeping = microbatch.context.keeping
    if microbatch.y.requires_grad:
        return keeping.nbytes
    return 0 if keeping.offloads else microbatch.x.nbytes + microbatch.y.nbytes


class DeviceReads:
    """Collects fp32 scalars of one device until one of them is needed, and then reads all with one wait."""

    def __init__(self) -> None:
        self._waiting: list[tuple[Tensor, Callable[[float], None]]] = []

    def later(self, scalar: Tensor, take: Callable[[float], None]) -> None:
        """Queue a scalar. `take` is called with its value at the next `now` or `flush`."""
        self._waiting.append((scalar, take))

    def now(self, scalar: Tensor) -> float:
        """Return a value, and read all others with it."""
        result: list[float] = []
        self.later(scalar, result.append)
        self.flush()
        return result[0]

    def flush(self) -> None:
        """Read the values that wait, if there are any."""
        waiting = self._waiting
        self._waiting = []
        if not waiting:
            return
        values = torch.stack([scalar for scalar, _ in waiting]).tolist()
        for (_, take), value in zip(waiting, values, strict=True):
            take(value)


Given = TypeVar("Given", StageInput, Microbatch)


class StagePasses:
    """Decodes what a stage receives, and calls its module. It counts nothing and keeps nothing.

    The engine makes these calls for a training microbatch, and keeps the `Microbatch` in between:

        forward:     receive → with_room → output → put_aside
        backward:    bring_back → admit (the gradient) → with_room and output again, if no autograd graph was kept
        last stage:  receive → with_room → loss
    """

    def __init__(
        self,
        module: StageModule,
        stage: StageSpec,
        codecs: StageCodecs,
        weights: WeightGradients,
        device: str,
        stopwatch: Stopwatch,
        dropout: AdapterDropout | None,
        preference: PreferenceLoss | None,
        first_row: int,
        world_size: int = 1,
        room: CardRoom | None = None,
        *,
        new_sums: Callable[[int, Array | None, int, TokenShare | None], PassSums],
        train: TrainConfig,
        custom_loss: CustomLoss | None = None,
        context_ranks: RankGroup = ALONE,
    ) -> None:
        """`new_sums` makes a training pass's `PassSums` from its step, its labels, and this rank's rows and tokens."""
        self._context_ranks = context_ranks
        self._new_sums = new_sums
        self._train = train
        self._module = module
        self._stage = stage
        self._weights = weights
        self.codecs = codecs
        self.device = device
        self.stopwatch = stopwatch
        self._dropout = dropout
        self._preference = preference
        self._custom_loss = custom_loss
        # Data parallel ranks divide each microbatch; this one has the rows from `first_row` on.
        self.first_row = first_row
        self._stash = HostStash(module, device)
        self._room = room
        self.reads = DeviceReads()
        """Reads what `arriving` measures together with the test of the same tensor, so that the host waits once."""
        self.guard = FiniteGuard(self._on_all_ranks if world_size > 1 else bool)
        self.arriving: Callable[[Tensor, Codec | None, bool], None] = lambda x, codec, is_gradient: None
        """A hook that sees each arriving tensor, with the codec that has decoded it. Token ids have no codec."""
        self.leaving: Callable[[Tensor, bool], Tensor] = lambda x_BTD, is_gradient: x_BTD
        """A hook that can replace an activation or gradient before it is sent."""

    def receive(
        self, x: Array | Arrays, labels_BT: Array | None, coding: Coding, id: PassId | None = None
    ) -> StageInput:
        """Decode the message with the stage's input. A pass without an `id` has neither dropout nor pairs."""
        message = x if isinstance(x, tuple) else (x,)
        known = self.codecs.known(labels_BT)
        context = self._module.context_of(labels_BT, self.device)
        codec = None if self._stage.embedding else self.codecs.before.using(coding).forward
        if codec is None:
            x_in = self._tokens(message[0])
        else:
            with self.stopwatch.during(Activity.CODEC):
                x_in = codec.decode(message, self.device, known).requires_grad_(True)
        self.admit(x_in, codec, is_gradient=False)
        rows = range(self.first_row, self.first_row + len(x_in))
        context = replace(context, keys=RowKeys.of(self._train.seed, id, self._train.microbatch_size, rows))
        if self._context_ranks.size > 1:
            tokens = x_in.shape[1] if labels_BT is None else labels_BT.shape[1]
            context = context.divided(TokenShare(self._context_ranks, tokens))
        # A distilled microbatch compares the model with and without its adapters (`sharding.packed_rows`).
        sums = None
        if id is not None and id.trains and not context.is_distilled:
            sums = self._new_sums(id.step, labels_BT, len(x_in), context.share)
        return StageInput(x_in, message, known, context, id, sums)

    def admit(self, x: Tensor, codec: Codec | None, *, is_gradient: bool) -> None:
        """Measure and test a tensor that has arrived. Until a pass has a result, only this waits for the device."""
        self.arriving(x, codec, is_gradient)
        if codec is not None:
            self.test_input(x)
        self.reads.flush()

    def test_input(self, x_BTD: Tensor) -> None:
        """Test a decoded activation or gradient; see `FiniteGuard`. A collective call."""
        self.guard.test_input(partial(self._has_finite_norm, x_BTD))

    def tested(self, x_BTD: Tensor) -> Tensor:
        """Test that a result is finite, and return it. Pass it unencoded: a codec may drop or round the bad value."""
        self.guard.test_result(partial(self._has_finite_norm, x_BTD))
        return x_BTD

    def _has_finite_norm(self, x: Tensor) -> bool:
        """Test the norm. That is one reduction, and also finds values that would overflow in a codec or layer."""
        return math.isfinite(self.reads.now(torch.linalg.vector_norm(x.detach(), dtype=torch.float32)))

    def _on_all_ranks(self, holds: bool) -> bool:
        """Whether a condition holds on every local rank. A collective call."""
        failures = torch.tensor(float(not holds), device=self.device)
        dist.all_reduce(failures)
        return not failures.item()

    def with_room(self, given: Given) -> Given:
        """Return the input with a plan to keep as many activations as the GPU has room for. A collective call."""
        if self._room is None:
            return given
        share = given.context.share
        # Rows times tokens of a row. Context parallel ranks all count the first rank's tokens.
        keeping = self._room.keeping(len(given.x) * (given.x.shape[1] if share is None else len(share.ranges[0])))
        return replace(given, context=replace(given.context, keeping=keeping))

    def output(self, given: StageInput | Microbatch, *, keep: bool, whole_rows: bool = False) -> Tensor:
        """Return the activation for the next stage. With `keep`, a backward pass can follow.

        whole_rows: whether it has the tokens of all context parallel ranks even if the codecs do not need them.
        """
        share = given.context.share
        saving = self._stash.during_forward() if keep and given.context.keeping.offloads else nullcontext()
        with saving if keep else torch.no_grad():
            y_BTD = self._call(given)
            if share is None or (self.codecs.is_by_token and not whole_rows):
                return y_BTD
            return share.gather(y_BTD)

    def counted_once(self, add: Callable[[str, Tensor], None]) -> Callable[[str, Tensor], None]:
        """Wrap `add` so that only the first context parallel rank adds its values, and the others add zeros.

        This is for sums over whole rows, which each of these ranks has computed alike.
        """
        return add if self._context_ranks.rank == 0 else lambda name, values: add(name, torch.zeros_like(values))

    def put_aside(self, microbatch: Microbatch) -> Microbatch:
        """Move a microbatch's input and output to the host if its plan says so, and return it; see `HostStash`."""
        if not microbatch.context.keeping.offloads:
            return microbatch
        return replace(microbatch, on_host=self._stash.put_aside(microbatch.x, microbatch.y))

    def bring_back(self, microbatch: Microbatch) -> None:
        """Undo `put_aside` before the backward pass."""
        if microbatch.on_host:
            self._stash.bring_back(microbatch.on_host, microbatch.x, microbatch.y)

    def loss(self, given: StageInput, labels_BT: Array, columns_BTW: Array | None = None) -> Tensor:
        """Return the mean loss over this rank's rows, or over its pairs, on the last stage."""
        with self._stash.during_loss() if given.context.keeping.offloads else nullcontext():
            if self._custom_loss is not None:
                own_labels = labels_BT
                if (share := given.context.share) is not None and not self._custom_loss.needs_rows:
                    own_labels = share.cut(labels_BT)
                    columns_BTW = share.cut(columns_BTW)
                custom = MicrobatchLoss(self._custom_loss, own_labels, columns_BTW, self.device)
                return self._call(given, labels_BT, custom)
            if self._preference is None or given.id is None:
                return self._call(given, labels_BT)
            return self._call(given, labels_BT, partial(self._preference, given.id, self.first_row))

    def scores(self, given: StageInput, labels_BT: Array) -> Tensor:
        """Return the sum of the log-probabilities of each sequence's counted tokens, on the last stage."""
        with torch.no_grad():
            return self._call(given, labels_BT, lambda scores_B: scores_B)

    def _call(
        self,
        stage_input: StageInput | Microbatch,
        labels_BT: Array | None = None,
        objective: Objective | None = None,
    ) -> Tensor:
        """Run the module on this rank's tokens, with dropout and the named sums of a training pass."""
        labels = None if labels_BT is None else self._tokens(labels_BT)
        x = stage_input.x
        share = stage_input.context.share
        if share is not None and x.shape[1] == share.total:  # the input has whole rows
            x = share.scatter(x)
        forward: Callable[[], Tensor] = partial(self._module, x, None, labels, stage_input.context, objective)
        with nullcontext() if stage_input.sums is None else stage_input.sums.collecting():
            if self._dropout is None:
                return forward()
            id = stage_input.id
            if id is not None and (not id.trains or stage_input.context.is_distilled):
                id = None  # only training passes have dropout, and distilled ones do not
            rows = range(self.first_row, self.first_row + len(stage_input.x))
            return self._dropout.run(forward, id, rows, x.shape[1], 0 if share is None else share.own.start)

    def input_gradient(self, product: Tensor, x_BTD: Tensor) -> Tensor:
        """Return the gradient of the sum of `product` for the stage's input. No weight gets a gradient."""
        with self._weights.recording(None):
            return torch.autograd.grad(product.sum(), x_BTD)[0]

    def _tokens(self, tokens_BT: Array) -> Tensor:
        return on_device(tokens_BT.astype("int64", copy=False), self.device)
