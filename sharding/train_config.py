"""The `train` section of the run config."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Annotated, Any, Literal

from annotated_types import Interval, Unit


class LostStagePolicy(StrEnum):
    """What happens when all replicas of a stage are lost."""

    WAIT = "wait"
    """The run pauses until it can return to the newest commit of which every stage has a snapshot."""
    SPARE = "spare"
    """A spare replica continues. If there is none, as with `wait`."""
    ROLLBACK = "rollback"
    """The run returns to the newest checkpoint."""
    STOP = "stop"
    """The run ends."""


class ScheduleName(StrEnum):
    """In which order stages compute; `actors/steps/pipeline/schedules.py` defines them."""

    ZERO_BUBBLE = "zero-bubble"
    """Weight gradients are computed while a stage would wait."""
    ONE_F_ONE_B = "1f1b"
    """Backward passes go first."""
    GPIPE = "gpipe"
    """Forward passes go first, which takes the most memory."""


SCORED_SETS = 3
"""The validation microbatches of `objective=teach` take turns: new rows, earlier rows, ordinary conversations."""
CONTAINED_LOSS = 3.0
"""A lesson does not stop early while the new answers' words have a lower loss than this after similar questions."""


@dataclass(frozen=True)
class TrainSettings:
    """Size and number of the steps. With `seq_len=auto`, `steps=auto` and `epochs`, the data decide them."""

    steps: Annotated[int, Interval(ge=0, le=1_000_000_000)] = 100
    """Optimizer updates. `auto`, a pretrained model's default, plans two passes over the data and at least 20 steps.
    With `teach` it plans one pass, and can stop early."""
    num_microbatches: Annotated[int, Interval(ge=1, le=100_000)] = 16
    """Microbatches of one step; 4 by default for a pretrained model."""
    microbatch_size: Annotated[int, Interval(ge=1, le=100_000)] = 8
    """Sequences of one microbatch, B; 2 by default for a pretrained model."""
    seq_len: Annotated[int, Interval(ge=2, le=10_000_000), Unit("tokens")] = 128
    """Tokens of one sequence, T. `auto`, the default for conversations and pretrained models, fits the longest
    conversation within the model's context."""
    seed: Annotated[int, Interval(ge=-(10**18), le=10**18)] = 0
    """Seeds the initial values and the order of the data."""
    max_in_flight: Annotated[int, Interval(ge=0, le=100_000)] = 0
    """Microbatches that one origin keeps in flight, which bounds the activations that stages hold. 0: twice the stages,
    or no limit with `gpipe`."""
    schedule: ScheduleName = ScheduleName.ONE_F_ONE_B
    """`1f1b` computes backward passes first. `gpipe` computes forward passes first, which takes more memory.
    `zero-bubble` fills waiting time with weight gradients, but not with `local.activation_checkpointing`."""
    validate_every: Annotated[int, Interval(ge=0, le=1_000_000_000), Unit("steps")] = 25
    """Validate before every n-th step, or before its round, and after the last step. 0: never."""
    validation_microbatches: Annotated[int, Interval(ge=1, le=100_000)] = 8
    """Microbatches of one validation; `teach` rounds them up."""
    local_snapshot_interval: Annotated[int, Interval(ge=0, le=1_000_000_000), Unit("commits")] = 10
    """Steps between the snapshots that each participant writes to its disk. 0: none, except on holders. Above 0,
    founders of a run with holders write one in every round. Unset, it follows their cost; among nodes, down to 1."""
    on_stage_lost: LostStagePolicy = LostStagePolicy.WAIT
    """When all participants of a stage are lost: `wait` until every stage has a snapshot of one commit; `spare` is the
    same, with layout.spares; `rollback`, the default of clubs and open runs, usually to the newest checkpoint; `stop`
    to end the run."""
    keep_best: bool = False
    """Write a checkpoint at each validation, and keep the best one. `export`, `serve` and `generate` then prefer it."""
    patience: Annotated[int, Interval(ge=0, le=1_000_000), Unit("validations")] = 0
    """Stop early after this many times `validate_every` steps without a better validation loss. It implies `keep_best`.
    0: never."""
    objective: Literal["next-token", "dpo", "teach"] = "next-token"
    """`teach` lets a new LoRA adapter learn up to 20 million tokens and stay close to its base model. `dpo` is
    preference tuning on rows with a `chosen` and a `rejected` answer, which take two sequences of a microbatch. The
    starting model is the reference."""
    dpo_beta: Annotated[float, Interval(gt=0, le=1000)] = 0.1
    """`dpo`: the higher it is, the closer the model stays to the reference."""
    pairs: Annotated[int, Interval(ge=0, le=100_000_000)] = 0
    """`dpo`: the most pairs that are scored and trained on, also after a resume on the same data. 0: as many as the
    steps take."""
    epochs: Annotated[float, Interval(ge=0, le=1_000_000)] = 0.0
    """Passes over the training data. 0: use `steps`. With `teach`, one pass already repeats the rows."""
    max_spike_rollbacks: Annotated[int, Interval(ge=0, le=100)] = 0
    """`next-token`: at most this many times, a loss spike returns the run to its last checkpoint, and skips the samples
    up to the spike. A microbatch that is not finite on any machine is skipped too, at most this often in one round."""
    z_loss: Annotated[float, Interval(ge=0, le=1)] = 0.0
    """`next-token`: the weight of the z-loss against drifting logits; 0.0001 is usual. Reported losses do not include
    it."""
    attention_logit_every: Annotated[int, Interval(ge=0, le=1_000_000_000), Unit("steps")] = 0
    """Steps between measurements of `max_attention_logit`. transformers' modules have none. 0: never."""
    similar_questions: bool = False
    """`teach`: also keep the model close to its base on similar questions about other subjects. It is on by default,
    with `data.ordinary`. Turn it off to teach a style or a task."""
    loss: str = ""
    """`next-token`: the name of a custom loss, or `module:attribute`, for training and validation. Empty: the
    cross-entropy."""
    loss_options: dict[str, Any] = field(default_factory=dict, hash=False)
    """Keyword arguments of that loss."""

    @property
    def teaches(self) -> bool:
        """Whether the rows are a lesson; see `orchestrator/lessons/`."""
        return self.objective == "teach"

    @property
    def scored_sets(self) -> int:
        """The number of sets in a lesson's validation. Similar questions follow the three `SCORED_SETS`."""
        return SCORED_SETS + self.similar_questions

    @property
    def rows_together(self) -> int:
        """The rows that one device has to compute together: two answers, or a row and the base model's copy of it."""
        return 2 if self.has_pairs or self.teaches else 1

    @property
    def has_pairs(self) -> bool:
        """Whether the sequences are pairs of a chosen and a rejected answer."""
        return self.objective == "dpo"

    @property
    def pairs_per_step(self) -> int:
        """The number of such pairs in a step."""
        return self.num_microbatches * self.microbatch_size // 2

    def set_losses(self, validated: Sequence[float]) -> tuple[float, ...]:
        """Return the loss of each of a lesson's `scored_sets`, from those of a validation's microbatches."""
        sets = [validated[first :: self.scored_sets] for first in range(self.scored_sets)]
        return tuple(sum(losses) / len(losses) for losses in sets) if self.teaches and all(sets) else ()

    def without_leak(self, validated: Sequence[float]) -> list[float]:
        """Return the microbatches' losses whose mean is the validation loss.

        Leave out the set of similar questions. It measures whether a lesson *leaks* into other subjects, so a high loss
        is better there.
        """
        is_scored = self.teaches and self.similar_questions
        return [loss for at, loss in enumerate(validated) if not is_scored or at % self.scored_sets < SCORED_SETS]

    @property
    def tracks_best(self) -> bool:
        """Whether the run records its step with the lowest validation loss."""
        return self.keep_best or self.patience > 0

    def __post_init__(self) -> None:
        object.__setattr__(self, "on_stage_lost", LostStagePolicy(self.on_stage_lost))  # a program may pass its text


@dataclass(frozen=True, kw_only=True)
class SizesFromData:
    """The sizes that the data decide. Only the driver reads the data first, so all other machines are told."""

    auto_seq_len: bool = False
    """Whether the user has written `seq_len=auto`, and the data have not been read yet."""
    auto_steps: bool = False
    """Whether the user has written `steps=auto`, and the data have not been read yet."""
    auto_warmup: bool = False
    """Whether `optimizer.warmup_steps` still has to follow from the number of steps."""
    learned_loss: Annotated[float, Interval(ge=0, le=1000)] = 0.0
    """The validation loss of the new rows at which `teach` with `steps=auto` stops."""
    held_out_pairs: Annotated[int, Interval(ge=0, le=100_000_000)] = 0
    """The pairs that `dpo` scores for its validations."""


@dataclass(frozen=True, kw_only=True)
class EarlierSteps:
    """How a resumed run has sampled before its checkpoint, so that new settings neither repeat nor skip samples."""

    scoring_steps: list[Annotated[int, Interval(ge=0, le=2_000_000_000)]] = field(default_factory=list, hash=False)
    """The start and the end of each range of steps that compute the scores of `dpo`."""
    earlier_rows: str = ""
    """Each earlier and shorter `seq_len`, with the number of samples after which it has ended."""
    earlier_validation: str = ""
    """The `validation_microbatches`, `microbatch_size` and `seed` that have chosen the samples on which the run goes on
    validating, as in `8x4@0`. It is empty unless a resume has changed the size or the seed."""

    @property
    def lengthened_at(self) -> tuple[int, ...]:
        """The first sample with each length but the first."""
        return tuple(map(int, re.findall(r"\d@(\d+)", self.earlier_rows)))


@dataclass(frozen=True)
class TrainConfig(EarlierSteps, SizesFromData, TrainSettings):
    """The steps of a run: their settings, and what the data and a resumed checkpoint add."""

    loss_hash: str = field(default="", kw_only=True)
    """The hash of a custom loss's source. No machine runs another."""
    loss_of_rows: bool = field(default=False, kw_only=True)
    """Whether that loss returns a value for each row, so that a step's loss is their mean over its rows."""
    columns: list[str] = field(default_factory=list, hash=False, kw_only=True)
    """The names and types of the columns that the loss asks for, as the data have them."""

    @property
    def validation_choice(self) -> tuple[int, int, int]:
        """The `validation_microbatches`, `microbatch_size` and `seed` that choose the samples of a validation."""
        if earlier := re.fullmatch(r"(\d+)x(\d+)@(-?\d+)", self.earlier_validation):
            microbatches, size, seed = map(int, earlier.groups())
            # Otherwise somebody has changed the validation since the resume.
            if self.validation_microbatches == -(-microbatches * size // self.microbatch_size):
                return microbatches, size, seed
        return self.validation_microbatches, self.microbatch_size, self.seed

    @property
    def validation_samples(self) -> int:
        """The number of samples of a validation. Further rows of its last microbatch do not count."""
        microbatches, size, _ = self.validation_choice
        return microbatches * size

    @property
    def validation_seed(self) -> int:
        """The seed of the order of the held-out samples."""
        return self.validation_choice[2]

    @property
    def row_lengths(self) -> tuple[int, ...]:
        """The lengths that the rows have had, and last the present one. The first one divides the corpus."""
        return (*map(int, re.findall(r"(\d+)@\d", self.earlier_rows)), self.seq_len)

    @property
    def scoring_length(self) -> int:
        """The number of steps that it takes to score all pairs."""
        return -(-(self.pairs + self.held_out_pairs) // max(1, self.pairs_per_step)) if self.has_pairs else 0

    def is_learned(self, set_losses: Sequence[float]) -> bool:
        """Whether a validation with these `set_losses` ends the run."""
        leaks = any(0 < loss < CONTAINED_LOSS for loss in set_losses[SCORED_SETS:])  # a set without rows has 0
        return bool(set_losses) and set_losses[0] < self.learned_loss and not leaks
