"""Tells an exception in a user's part from a lack of memory, a fault of the hardware, and a bug of Tessera.

A *part* is code that the user has plugged in: a custom loss, block, codec or optimizer. `Shard` runs its passes and
updates inside a `PartErrorWatch`, so that the user sees which part has failed, with its traceback.
An exception is a part's if its traceback passes through one of the modules that call such parts.
"""

from __future__ import annotations

import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from actors.interface.errors import reason
from actors.interface.spec import ParticipantSpec
from actors.interface.tracebacks import shortened
from actors.shards.group import PartFailedError
from actors.steps.shared.shard_jobs import PartFailure
from sharding.part_errors import noting_errors
from sharding.parts import is_custom

CALLS_PART = "CALLS_PART"
"""A module that calls a user's part has a constant of this name, with the kind of that part."""
OUTER_STEP = "sharding.optimizers.outer"
"""An optimizer that is called from here is the outer one."""
BACKWARD_PASS = "torch.autograd"
"""What torch itself raises in a backward pass has no frame of the part that has caused it."""
COLLECTIVES = "torch.distributed"
HARDWARE = ("CUDA error", "HIP error", "CUBLAS_STATUS", "CUDNN_STATUS", "cuDNN error", "NCCL error", "/gloo/")
"""Words in the errors of devices and of the links between ranks, which torch raises as RuntimeError."""
MAX_SUMMARY = 500


class PartErrorWatch:
    """Turns the exceptions of the parts in one rank's passes and updates into a `PartFailure`.

    What follows depends on where the part has raised:

    - In a pass of a single rank: the exception is suppressed, and `failure` is set.
    - In a pass of one of several ranks: the others may wait in a collective call, so `PartFailedError` is raised, and
      passes are refused until all ranks discard their work. Where the engine can instead note the error and finish the
      pass (`noting_errors`), only `failure` is set.
    - In an update, or out of a pass with ZeRO 3: `PartFailedError` says that the shard cannot go on.
    """

    def __init__(self, spec: ParticipantSpec) -> None:
        self._spec = spec
        self._is_out_of_step = False
        """Whether this rank has left a pass early, so that other ranks may still wait in its collective calls."""
        self.failure: PartFailure | None = None
        """The failure of the last pass, if it had one and has returned."""
        self.on_error: Callable[[Exception], None] = lambda error: None
        """Gets each exception of a part. A simulation raises it again in the user's test."""

    @contextmanager
    def during_pass(self) -> Iterator[None]:
        """Set `failure` if a part raises an exception, and suppress it where the shard can go on by itself.

        Otherwise raises PartFailedError. So does each further pass until `work_discarded`, since its collective calls
        would meet those of another pass.
        """
        local = self._spec.local
        self.failure = None
        if self._is_out_of_step:
            raise PartFailedError(None, can_go_on=True)
        allows_blocks = 1 < local.data_parallel == local.world_size and not self._spec.model.balanced_layers
        with noting_errors(allows_blocks=allows_blocks) as noted:
            try:
                yield
            except Exception as error:
                failure = self._failure_of(noted.error or error)
                if failure is None:
                    raise
                can_go_on = local.zero_stage < 3  # ZeRO 3 would keep the weights that it has gathered
                if local.world_size > 1 or not can_go_on:
                    self._is_out_of_step = True
                    raise PartFailedError(failure, can_go_on) from None
                self.failure = failure
                return
        if noted.error is not None:
            self.failure = self._failure_of(noted.error)
            if self.failure is None:
                raise noted.error

    def work_discarded(self) -> None:
        """Allow passes again, because all ranks are about to discard theirs."""
        self._is_out_of_step = False

    @contextmanager
    def during_update(self) -> Iterator[None]:
        """Raise PartFailedError for a part's exception. It may have changed some of the weights or of its state."""
        try:
            yield
        except Exception as error:
            if (failure := self._failure_of(error)) is None:
                raise
            raise PartFailedError(failure, False) from None

    def _failure_of(self, error: Exception) -> PartFailure | None:
        """Describe a part's exception as a `PartFailure`; return None for any other exception."""
        namespaces = [frame.f_globals for frame, _ in traceback.walk_tb(error.__traceback__)]
        modules = [namespace.get("__name__", "") for namespace in namespaces]
        called_kinds = [namespace.get(CALLS_PART, "") for namespace in namespaces]
        part = self._part_in(modules, called_kinds)
        if not part or _is_of_machine(error, modules):
            return None
        self.on_error(error)
        summary = f"{part} {exception_words(error)}"
        # Tessera's frames before the part's caller would only hide the user's.
        first = next((number for number, kind in enumerate(called_kinds) if kind), 0)
        described = traceback.TracebackException.from_exception(error)
        del described.stack[:first]
        return PartFailure(summary, shortened("".join(described.format())))

    def _part_in(self, modules: list[str], called_kinds: list[str]) -> str:
        """Return words such as `the loss 'focal'` for the modules of a traceback; empty if it has no custom part."""
        spec = self._spec
        names = {
            "loss": spec.train.loss,
            "block": spec.model.block,
            "codec": spec.codec.name,
            "optimizer": spec.optimizer.name,
            "outer_optimizer": spec.averaging.outer_optimizer,
        }
        parts = {
            kind: f"the {kind.replace('_', ' ')} {name!r}" for kind, name in names.items() if is_custom(kind, name)
        }
        # Blame the innermost part that was called. A traceback without one may be of a backward pass, for which all
        # custom parts in the autograd graph are suspects.
        kind = next(filter(None, reversed(called_kinds)), "")
        if kind:
            return parts.get("outer_optimizer" if kind == "optimizer" and OUTER_STEP in modules else kind, "")
        in_graph = ["block", "loss"] if spec.stage.head else ["block"]
        if spec.model.ends is not None:
            in_graph.append("codec")
        suspects = " or ".join(parts[kind] for kind in in_graph if kind in parts)
        if suspects and BACKWARD_PASS in modules:
            return f"the backward pass of {suspects}"
        return ""


def exception_words(error: Exception) -> str:
    """Return what follows the part's name in `PartFailure.summary`."""
    return shortened(f"has raised {reason(error)}"[:MAX_SUMMARY])


def _is_of_machine(error: Exception, modules: list[str]) -> bool:
    """Whether memory, a device or another rank is the cause, although it has shown in a part."""
    from sharding.engine.device_choice import is_out_of_memory  # it imports torch, which a run with a part has

    if is_out_of_memory(error) or modules[-1].startswith(COLLECTIVES):
        return True
    return isinstance(error, RuntimeError) and any(words in str(error) for words in HARDWARE)
