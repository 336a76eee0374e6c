"""Each of several local ranks saves and loads its own part of the stage's state, so that no tensor is put together.

A rank's *share* is what it saves or loads of a tensor. Where that is not the piece which it holds, the ranks exchange
elements, one *window* of rows at a time (`state_shares.py`). A *twin* is the tensor in which a checkpoint keeps a
parameter's training weights beside its evaluation weights (`evaluation_weights.py`).

The parts are slices of the tensors of `named_state`. So a state that any number of ranks has saved fits any other.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Collection, Generator, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Protocol

import torch
import torch.distributed as dist
from torch import Tensor

from sharding.engine.common_state import CommonState
from sharding.engine.evaluation_weights import TRAINING_WEIGHTS
from sharding.engine.host_copies import copy_values
from sharding.engine.named_state import (
    MODEL,
    SECOND_MOMENT,
    DividedTensor,
    Holding,
    NamedState,
    OwnedTensor,
    SliceAddress,
    StateSlice,
    tensor_name,
)
from sharding.engine.redistribution import Redistribution
from sharding.engine.stage_codecs import StageCodecs
from sharding.engine.stage_pairs import StagePairs
from sharding.engine.state_shares import Window, are_shares, in_rows, slices_of, windows
from sharding.engine.weight_update import WeightUpdate
from sharding.optimizers.custom_updates import CustomUpdates
from sharding.parallel.local_ranks import LocalRanks
from sharding.parallel.pieces import Piece

_Slices = list[tuple[StateSlice, Tensor]]
_Read = Callable[[Sequence[StateSlice]], Generator[tuple[Any, Tensor]]]


class SavedState(Protocol):
    """A snapshot or a checkpoint."""

    def names(self) -> Collection[str]:
        """Return the names of its tensors."""

    def read(self, wanted: Sequence[StateSlice]) -> Generator[tuple[Any, Tensor]]:
        """Yield these slices with their values, on the CPU."""


class Agreement(Protocol):
    """Lets the ranks wait for each other without a deadline, and fail together."""

    def agree(self, work: Callable[[], Any], decide: Callable[[list[Any]], Any]) -> Any:
        """Call `work` on every rank and `decide` with all results on one. Return its result, or raise, on all."""


class OwnState:
    """This rank's part of the state. All ranks must make the same calls, in the thread that uses the engine.

    Each tensor is in one of three situations, which its `Holding` tells apart:

    - It is divided, and the ranks' pieces are their shares. Each rank copies or reads its own piece (`_load_pieces`).
    - It is divided by columns, or ranks hold the same elements. It then `_travels` in windows (`_load_windows`).
    - It is an `OwnedTensor`, such as a step count or a custom optimizer's state. Its owner saves it whole, or rank 0 if
      all ranks have it (`_load_whole`).

    A snapshot has the engine's tensors as they are. A checkpoint differs in two kinds of run: with `optimizer.ema`,
    some tensors are `renamed`, and with an optimizer that has `train()` and `eval()` modes, each parameter has a twin.

    Args:
        named: has the weights and the inner optimizer's state.
        common: has the start weights and the outer state, with local steps.
        codecs: have what they have learned.
        pairs: has the reference's scores.
        updater: gives the module its weights.
        with_modes: the optimizer, if checkpoints have its `EvaluationWeights`.
        renamed: the name that a checkpoint has for each tensor that has another one there.
        ranks: the local ranks.
        device: the device that the ranks send from.
    """

    def __init__(
        self,
        named: NamedState,
        common: CommonState | None,
        codecs: StageCodecs,
        pairs: StagePairs,
        updater: WeightUpdate,
        with_modes: CustomUpdates | None,
        renamed: Mapping[str, str],
        ranks: LocalRanks,
        device: str,
    ) -> None:
        self._named = named
        self._common = common
        self._trained = common or named
        self._codecs = codecs
        self._pairs = pairs
        self._updater = updater
        self._with_modes = with_modes
        self._renamed = renamed
        self._rank = ranks.rank
        self._device = device
        self.ranks = ranks
        self._commit = -1
        self._copies: dict[str, _Slices] = {}
        """This rank's host copy of each tensor at `_commit`, which a snapshot and a checkpoint can share."""

    def broadcast(self, data: bytes) -> bytes:
        """Return the bytes of rank 0, which must be as many as this rank's."""
        values = torch.frombuffer(bytearray(data), dtype=torch.uint8).to(self._device)
        dist.broadcast(values, 0)
        return bytes(values.cpu().numpy())

    # Saving

    def copy(self, commit: int, names: Collection[str], *, for_checkpoint: bool = False) -> _Slices:
        """Return this rank's slices of these tensors in host memory, in the order of the inventory.

        The slices of all ranks cover the tensors exactly once, and each is a range of its flattened tensor. Until
        `forget_copies`, further calls for the commit return the same memory, so do not write to it.
        """
        if for_checkpoint and (renamed := self._renamed):
            own = {saved: tensor for tensor, saved in renamed.items()}
            own_slices = self.copy(commit, {own.get(name, name) for name in names})
            return [(replace(piece, name=renamed.get(piece.name, piece.name)), values) for piece, values in own_slices]
        if commit != self._commit:
            self.forget_copies()
            self._commit = commit
        holdings = list(self._trained.holdings(moments=True))
        with_modes = self._with_modes if for_checkpoint else None
        twins = {tensor_name(MODEL, name): name for name in with_modes.names} if with_modes else {}
        copied = {*names} - twins.keys()
        copied |= {tensor for tensor, name in twins.items() if tensor_name(TRAINING_WEIGHTS, name) in names}
        missing = copied - self._copies.keys()
        # Tensors that need no other rank come first, so that all ranks copy at the same time.
        for whole, holding in sorted(holdings, key=lambda entry: _travels(*entry)):
            if whole.name in missing:
                self._copies[whole.name] = self._copy(whole, holding)
        slices: _Slices = []
        for whole, _ in holdings:
            if whole.name in twins:
                slices += self._with_evaluation_weights(whole, twins[whole.name], names)
            elif whole.name in names:
                slices += self._copies[whole.name]
        for whole, values in (*self._codecs.export(), *self._pairs.export()):
            if whole.name in names and self._rank == 0:
                slices.append((whole, _on_host(values)))
        return slices

    def forget_copies(self) -> None:
        """Call this before the state changes. The memory is free once its writers are done with it."""
        self._copies = {}

    def _copy(self, whole: StateSlice, holding: Holding) -> _Slices:
        """Copy this rank's share of one tensor to the host. A collective call if the tensor `_travels`."""
        if isinstance(holding, OwnedTensor):
            return [(whole, _on_host(holding.get()))] if self._rank == (holding.owner or 0) else []
        if not math.prod(whole.shape):
            return [(whole, torch.empty(whole.shape))] if self._rank == 0 else []
        if are_shares(holding.pieces, whole.shape):
            piece = holding.pieces[self._rank]
            return _sliced(whole, piece, _on_host(holding.own())) if piece else []
        slices: _Slices = []
        for window in windows(holding.pieces, whole.shape):
            own = self._own_of(holding, window)
            for values in self._pass_on(window.held, window.shares, own):
                slices += _sliced(whole, window.shares[self._rank], _on_host(values))
        return slices

    def _with_evaluation_weights(self, whole: StateSlice, parameter: str, names: Collection[str]) -> _Slices:
        """Return the slices that a checkpoint has for a parameter; see `EvaluationWeights`."""
        assert self._with_modes is not None
        slices: _Slices = []
        if (twin := tensor_name(TRAINING_WEIGHTS, parameter)) in names:
            slices += [(replace(piece, name=twin), values) for piece, values in self._copies[whole.name]]
        if whole.name in names:
            weights = self._with_modes.evaluation_weights(parameter, self._named.gathered(parameter))
            if self._with_modes.owners[parameter] == self._rank:
                slices.append((whole, _on_host(weights)))
        return slices

    def _own_of(self, holding: DividedTensor, window: Window) -> Tensor:
        """Return what this rank holds of a window; a flat view."""
        if not window.held[self._rank]:
            return torch.empty(0)
        (view,) = holding.pieces[self._rank].views(holding.own(), window.held[self._rank])
        return view

    def _pass_on(self, sources: Sequence[Piece], targets: Sequence[Piece], own: Tensor) -> Iterator[Tensor]:
        """Redistribute a window, and yield this rank's target unless it is empty. A collective call."""
        redistribution = Redistribution({"": sources}, {"": targets}, self._rank, self._device)
        return (values for _, values in redistribution.run(lambda _: own))

    # Loading

    @torch.no_grad()
    def load(self, open_state: Callable[[], SavedState], exchange: Agreement, *, moments: bool = False) -> None:
        """Replace the state by a saved one from any layout. Discard the engine's step first.

        Each rank opens the state and reads its share. Without `moments`, a run with local steps reads no inner ones.
        If one rank fails, all raise its error, and the engine may hold a part of the state.
        """
        self.forget_copies()
        self._updater.release_gathered()
        holdings = list(self._trained.holdings(moments=moments or self._common is None))
        divided = [(whole, holding) for whole, holding in holdings if isinstance(holding, DividedTensor)]
        reads: list[_Read] = []
        unknown: set[str] = set()

        def load_alone() -> None:
            reads.append(_noting_unknown(self._training_weights_of(open_state()), unknown))
            self._load_pieces(reads[0], [entry for entry in divided if not _travels(*entry)])

        def load_whole() -> set[str]:
            self._load_whole(reads[0], holdings, moments)
            return unknown

        # Each read ends with an agreement: a collective call has a short deadline, and a disk may stall for longer.
        exchange.agree(load_alone, lambda _: None)
        self._load_windows(reads[0], [entry for entry in divided if _travels(*entry)], exchange)
        self._named.note_unknown(exchange.agree(load_whole, lambda by_rank: set[str]().union(*by_rank)))
        if self._common is None:
            self._updater.use_master_weights()
        else:
            self._common.restore()

    def _training_weights_of(self, state: SavedState) -> _Read:
        """Return a function that reads the state, with training weights in the place of the evaluation weights."""
        saved = state.names()
        parameters = self._with_modes.names if self._with_modes else ()
        twins = {tensor_name(MODEL, name): tensor_name(TRAINING_WEIGHTS, name) for name in parameters}
        renamed = {tensor: twin for tensor, twin in twins.items() if twin in saved}
        return lambda wanted: state.read([replace(part, name=renamed.get(part.name, part.name)) for part in wanted])

    def _load_pieces(self, read: _Read, tensors: Sequence[tuple[StateSlice, DividedTensor]]) -> None:
        """Load the tensors of which each rank reads exactly the piece that it holds."""
        wanted: list[StateSlice] = []
        targets: list[Tensor] = []
        for whole, holding in tensors:
            if piece := holding.pieces[self._rank]:
                slices = [state_slice for rows in in_rows(piece, whole.shape) for state_slice in slices_of(whole, rows)]
                wanted += slices
                targets += torch.split(holding.own(), [math.prod(state_slice.sizes) for state_slice in slices])
        with contextlib.closing(read(wanted)) as loaded:
            for target, (_, values) in zip(targets, loaded, strict=True):
                copy_values(target, values)

    def _load_windows(
        self, read: _Read, tensors: Sequence[tuple[StateSlice, DividedTensor]], exchange: Agreement
    ) -> None:
        """Load the tensors that travel: each rank reads its share of a window, and passes the elements on."""
        steps = [
            (holding, window, slices_of(whole, window.shares[self._rank]))
            for whole, holding in tensors
            for window in windows(holding.pieces, whole.shape)
        ]
        shares: list[Tensor] = []
        with contextlib.closing(read([state_slice for _, _, slices in steps for state_slice in slices])) as loaded:

            def read_share(is_empty: bool) -> None:
                """Read this rank's share of the next window. It consists of whole rows, so it is one slice."""
                shares.append(torch.empty(0) if is_empty else next(loaded)[1].reshape(-1))

            for holding, window, slices in steps:
                exchange.agree(partial(read_share, not slices), lambda _: None)
                for values in self._pass_on(window.shares, window.held, shares.pop()):
                    copy_values(self._own_of(holding, window), values)

    def _load_whole(self, read: _Read, holdings: Sequence[tuple[StateSlice, Holding]], moments: bool) -> None:
        """Load what is not divided: what all ranks have, and what this one owns."""
        wanted = [
            whole for whole, held in holdings if isinstance(held, OwnedTensor) and held.owner in (None, self._rank)
        ]
        left_out = {whole.name for whole, _ in holdings} - {whole.name for whole in wanted}
        wanted += [*self._codecs.inventory(), *(whole for whole, _ in self._pairs.export())]
        with contextlib.closing(read(wanted)) as loaded:
            trained: Iterator[tuple[SliceAddress, Tensor]] = self._pairs.load(self._codecs.load(loaded))
            if self._common is None:
                self._named.load(trained, left_out=left_out)
            else:
                self._common.load_values(trained, moments=moments, left_out=left_out)


def _travels(whole: StateSlice, holding: Holding) -> bool:
    """Whether ranks may have to pass each other elements of a tensor."""
    return isinstance(holding, DividedTensor) and not are_shares(holding.pieces, whole.shape)


def _on_host(values: Tensor) -> Tensor:
    return copy_values(torch.empty(values.shape, dtype=values.dtype), values.detach())


def _sliced(whole: StateSlice, piece: Piece, values: Tensor) -> _Slices:
    """Return the slices of a piece with views of its flat values."""
    slices = slices_of(whole, piece)
    parts = torch.split(values, [math.prod(state_slice.sizes) for state_slice in slices])
    return [(state_slice, part.view(state_slice.sizes)) for state_slice, part in zip(slices, parts, strict=True)]


def _noting_unknown(read: _Read, unknown: set[str]) -> _Read:
    """Return a `read` that adds the parameters whose second moment has `UNKNOWN` elements to a set."""
    prefix = tensor_name(SECOND_MOMENT, "")

    def noting(wanted: Sequence[StateSlice]) -> Generator[tuple[Any, Tensor]]:
        with contextlib.closing(read(wanted)) as loaded:
            for state_slice, values in loaded:
                if state_slice.name.startswith(prefix) and values.view(torch.int32).amin() < 0:  # the sign bit
                    unknown.add(state_slice.name.removeprefix(prefix))
                yield state_slice, values

    return noting
