"""Run events of flowing rounds: work that is dropped, repeated or skipped."""

from __future__ import annotations

from actors.run_events.base import RunEvent, Severity, event


@event("late")
class MicrobatchesDropped(RunEvent):
    """Microbatches have missed their deadline, and are not computed again."""

    step: int
    microbatches: int
    participants: tuple[str, ...]
    """Those who seem to have held them up."""
    template = "step {step} drops {microbatches} of its microbatches, which are late at {participants}"


@event("round-reopened", Severity.WARNING)
class RoundReopened(RunEvent):
    """Nothing of a round can be committed."""

    step: int
    template = "the round from step {step} begins again, because the last stage has none of its work"


@event("validation-skipped", Severity.WARNING)
class ValidationSkipped(RunEvent):
    """A round goes on without its validation, and the next one tries again."""

    step: int
    template = "the validation at commit {step} is skipped, because its microbatches keep getting lost"


@event("codec", Severity.WARNING)
class CodecNotLearned(RunEvent):
    """The two sides of a boundary have different sums, and neither could take over those of the other."""

    step: int
    template = "the codec learns nothing from the round from step {step}, because two stages disagree about its sums"
