"""Run events about changes of course during a training.

The owner can change (*steer*) settings with `tessera set`. The run itself skips samples after a *spike*, a sudden jump
of the loss, and after a microbatch whose values are not finite.
"""

from __future__ import annotations

from actors.run_events.base import RunEvent, Severity, event
from actors.run_events.errors import sample_numbers


@event("set", Severity.INFO)
class SettingsSteered(RunEvent):
    """A decision has changed settings, as the owner has ordered."""

    step: int
    settings: str
    """The new values, as `key=value`."""
    total_steps: int
    """The number of the run's last commit from then on."""
    template = "from step {step} on, {settings}"


@event("spike", Severity.WARNING)
class LossSpiked(RunEvent):
    """A leader proposes to give up a round whose loss has spiked."""

    step: int
    loss: float
    usual: float
    template = "step {step}: the loss has jumped from {usual:.3g} to {loss:.3g}"


@event("spike", Severity.WARNING)
class SpikeSkipped(RunEvent):
    """A decision has given up a round whose loss has spiked. All members report it, since each site has its own log."""

    commit: int
    """The commit from which the run continues."""
    skipped: int
    template = "after a spike of the loss, the run continues from commit {commit} and skips {skipped:,} samples"


@event("not-finite", Severity.WARNING)
class SamplesSkipped(RunEvent):
    """The run leaves out a microbatch that is not finite, and those before it in its step. All members report it."""

    first: int
    """Counted from 0."""
    skipped: int

    @property
    def sentence(self) -> str:
        samples = sample_numbers(range(self.first, self.first + self.skipped))
        return f"the run skips {samples}, up to the microbatch whose values are not finite"


@event("spike", Severity.WARNING)
class SpikeTrained(RunEvent):
    """A round whose loss has spiked is committed, as the run may not skip samples again. All members report it."""

    step: int
    loss: float
    usual: float
    template = (
        "step {step}: the loss has jumped from {usual:.3g} to {loss:.3g}. The run trains on, since it has used up "
        "train.max_spike_rollbacks; `tessera set` can lower optimizer.lr"
    )


@event("set", Severity.WARNING)
class ChosenCheckpointMissing(RunEvent):
    """The trustees have agreed to go back to a checkpoint that the run cannot load."""

    step: int
    commit: int
    reason: str
    template = "step {step}: the run does not go back to checkpoint {commit}, since {reason}. It trains on from here"
