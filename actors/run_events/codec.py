"""Run events that tell how much the codec harms a pretrained model.

A codec compresses what travels between stages. A check computes the same microbatches with it and without it (*dense*),
and `codec_checked` turns the two losses into a note or a warning.
"""

from __future__ import annotations

from actors.run_events.base import RunEvent, Severity, event

HARMFUL = 0.01
"""A codec that raises the loss by a larger share gets a warning."""


@event("codec", Severity.INFO)
class CodecChecked(RunEvent):
    """The same microbatches were computed with the codec and without it, before the next update."""

    step: int
    loss: float
    dense_loss: float

    @property
    def excess(self) -> float:
        """The fraction by which the codec raises the loss."""
        return self.loss / self.dense_loss - 1 if self.dense_loss else 0.0

    @property
    def sentence(self) -> str:
        return f"the loss is {self.loss:.4f} with the codec and {self.dense_loss:.4f} without it ({self.excess:+.2%})"


@event("codec", Severity.WARNING)
class CodecHarms(CodecChecked):
    """A comparison with and without the codec has shown that the codec raises the loss too much."""

    advice: str = ""
    """Settings of a more accurate codec."""

    @property
    def sentence(self) -> str:
        return f"{super().sentence}, which is more than {HARMFUL:.0%}: set {self.advice}"


def codec_checked(step: int, loss: float, dense_loss: float, advice: str) -> CodecChecked:
    """Return the event for the losses of a check."""
    checked = CodecChecked(step, loss, dense_loss)
    return checked if checked.excess <= HARMFUL else CodecHarms(step, loss, dense_loss, advice)
