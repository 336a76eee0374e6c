"""What a program sees of a run: its steps, events and checkpoints while it trains, and its result."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal


@dataclass(frozen=True)
class Step:
    """A committed step. After a rollback, steps come again."""

    number: int
    """Steps that are trained with this one: 1 for the first."""
    loss: float
    """Mean over the step's tokens, in nats."""
    validation_loss: float | None
    """The validation loss of the parameters before this step's update, if it was measured."""
    grad_norm: float | None
    """The norm of the gradient before clipping."""
    lr: float
    tokens: int
    """Rows times their length, so with padding."""
    seconds: float
    max_attention_logit: float | None = None
    """The largest attention logit, in the steps for which `train.attention_logit_every` has it measured."""
    padding_share: float = 0.0
    """The share of `tokens` that is padding, as the mean of an epoch. Plain text has none."""
    metrics: dict[str, float] = field(default_factory=dict, hash=False)
    """What blocks and the loss have added or reported by name; see `tessera.nn`. A mixture of experts has
    `balance_loss`, and `expert_load/layer_N`: the tokens of that layer's busiest expert over the mean."""


@dataclass(frozen=True)
class Event:
    """Something that has happened, as in the report: a participant joined, a checkpoint is complete."""

    kind: str
    detail: str
    """One sentence for people."""
    participant: str
    """Who reports it; empty for the driver."""
    severity: Literal["detail", "info", "warning", "error"]
    time: float
    """Unix time in seconds."""
    data: dict[str, Any]
    """The fields of its kind."""


@dataclass(frozen=True)
class Checkpoint:
    """A checkpoint that is complete. The run may delete it later, as `checkpoint.keep_last` says."""

    step: int
    """It has the parameters after the `Step` with this number."""
    path: str
    """Its own folder or URL, for `export`, `generate` and `load_model`."""
    store: str
    """The folder or URL with all checkpoints of the run, for `checkpoint.resume`."""


@dataclass(frozen=True)
class Result:
    """How a run has ended."""

    run_id: str
    outcome: Literal["finished", "stopped", "failed"]
    checkpoint: str | None
    """The store with the run's model, for `export`, `generate` and `checkpoint.resume`; None if it has none."""
    folder: Path
    """The folder with report.html and report.json."""
    validation_loss: float | None
    """The last one that was measured. In a finished run, that of the final model."""
    steps: tuple[Step, ...] = field(repr=False)
    """The steps that this run has trained, without any that a rollback has undone."""
    report: dict[str, Any] = field(repr=False)
    """The content of report.json."""

    @property
    def losses(self) -> list[float]:
        """The training loss of each of `steps`."""
        return [step.loss for step in self.steps]


type News = Step | Event | Checkpoint | Result


class StopRun(Exception):  # noqa: N818 (as StopIteration, it is no error)
    """A callback raises it to stop the run, which writes a last checkpoint and returns its result."""


class Callback:
    """Watches a run. Its methods are called in the thread that has started the run.

    Participants do not wait for them, so they may commit a few more steps after `StopRun`.
    """

    def on_step(self, step: Step) -> None:
        """Take a committed step."""

    def on_event(self, event: Event) -> None:
        """Take an event."""

    def on_checkpoint(self, checkpoint: Checkpoint) -> None:
        """Take a checkpoint, once it is complete and can be read at its `path`."""

    def on_end(self, result: Result) -> None:
        """Take the result, whatever its outcome."""


class _StepFunction(Callback):
    def __init__(self, function: Callable[[Step], object]) -> None:
        self._function = function

    def on_step(self, step: Step) -> None:
        self._function(step)


class CallbackList:
    """Calls the callbacks of a run. After the first exception, kept in `error` for the caller, it calls no more."""

    def __init__(self, callbacks: Iterable[Callback | Callable[[Step], object]] = ()) -> None:
        """Raises TypeError for what is no callback."""
        self._callbacks: list[Callback] = []
        self.add(callbacks)
        self.wants_stop = False
        self.error: BaseException | None = None

    def add(self, callbacks: Iterable[object]) -> None:
        """Append callbacks. Raises TypeError for anything that is neither a `Callback` nor a function."""
        self._callbacks += map(_as_callback, callbacks)

    def tell(self, news: News) -> None:
        """Pass a step, event, checkpoint or result to each callback. Set `wants_stop` if one of them raises."""
        if self.error is not None:
            return
        for callback in self._callbacks:
            try:
                match news:
                    case Step():
                        callback.on_step(news)
                    case Event():
                        callback.on_event(news)
                    case Checkpoint():
                        callback.on_checkpoint(news)
                    case Result():
                        callback.on_end(news)
            except StopRun:
                self.wants_stop = True
            except (Exception, SystemExit) as error:
                self.wants_stop = True
                self.error = error
                return


def _as_callback(value: object) -> Callback:
    if isinstance(value, Callback):
        return value
    if isinstance(value, type) or not callable(value):
        raise TypeError(f"A callback is an instance of tessera.Callback or a function of a step, but not {value!r}.")
    return _StepFunction(value)
