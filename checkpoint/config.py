"""Settings of a run's checkpoints.

Users set the fields of `CheckpointSettings`. The other classes hold what the driver finds out before the run starts.
`CheckpointConfig` joins them all, and is what participants receive.

Some fields matter only in a club. Its *host* is the member who owns the run, and its *charter* has its agreed rules. A
club of labs has several *cuts*, or divisions of the model into stages, and switches to another by starting a new run.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Annotated, Any, Literal

from annotated_types import Interval, Unit

from checkpoint.format.best_step import BestStep
from checkpoint.format.manifest import Manifest
from checkpoint.format.names import MAX_TIMELINE, CheckpointId
from checkpoint.format.seal import MAX_TRUSTEES


@lru_cache(maxsize=8)
def _ids(folders: tuple[str, ...]) -> frozenset[CheckpointId]:
    return frozenset(filter(None, map(CheckpointId.parse, folders)))


@dataclass(frozen=True)
class CheckpointSettings:
    """Where a run writes checkpoints, which ones it keeps, and from which one it resumes."""

    url: str = ""
    """A folder or a bucket (s3://, gs://, az://) for checkpoints. Each stage needs a participant that can access it.
    Empty: a folder in `models/` of telemetry.output; a club uses its members' disks."""
    interval: Annotated[int, Interval(ge=1, le=1_000_000_000), Unit("commits")] = 50
    """Commits until the next checkpoint is due. The default adapts to their cost, averaging.interval and
    keep_every_n."""
    keep_last: Annotated[int, Interval(ge=1, le=1_000_000)] = 3
    """Number of newest checkpoints to keep. A run that lacks room keeps fewer."""
    keep_every_n: Annotated[int, Interval(ge=0, le=1_000_000_000), Unit("commits")] = 0
    """Also keep checkpoints whose commit is a multiple of this; 0: none."""
    keep_hours: Annotated[float, Interval(ge=0, le=1_000_000), Unit("hours")] = 0.0
    """How long keep_every_n keeps a checkpoint; 0: for ever."""
    resume: str = ""
    """Resume from a checkpoint in this folder, which supplies the settings that you do not name. Empty: a run without
    an invitation continues its unfinished training in `url`."""
    resume_commit: Annotated[int, Interval(ge=0, le=1_000_000_000)] | None = None
    """Resume from the checkpoint of this commit. Empty: the newest good one."""
    resume_timeline: Annotated[int, Interval(ge=0, le=MAX_TIMELINE)] | None = None
    """Timeline of that checkpoint. Empty: the latest one that has it."""
    skip_steps: Annotated[int, Interval(ge=0, le=1_000_000_000), Unit("steps")] = 0
    """After resuming, leave out the samples of this many steps, for example after a divergence."""
    trustees: list[str] = field(default_factory=list)
    """Seal the checkpoints for these trustees: public keys from `tessera trustee key`, or names of keys that this
    machine makes; `owner` is yours. Empty: a club's first members, a resumed run's trustees, or the owner of an
    invitation or an open run. Other runs stay plain."""
    threshold: Annotated[int, Interval(ge=0, le=MAX_TRUSTEES)] = 0
    """Trustees needed to open a checkpoint. 0: more than half, or a resumed run's earlier threshold."""
    trustee_timeout_s: Annotated[float, Interval(ge=1, le=3000), Unit("seconds")] = 600.0
    """How long a resume waits for the trustees before it fails. A rollback and a club keep waiting."""

    @property
    def is_sealed(self) -> bool:
        """Whether the run has trustees."""
        return bool(self.trustees)

    @property
    def trustees_needed(self) -> int:
        """`threshold`, or the number that 0 stands for."""
        return self.threshold or len(self.trustees) // 2 + 1

    @property
    def resumed(self) -> CheckpointId | None:
        """The checkpoint that the run resumes from; None without one, or before the launcher has chosen it."""
        if not self.resume or self.resume_commit is None:
            return None
        return CheckpointId(self.resume_timeline or 0, self.resume_commit)

    @property
    def first_commit(self) -> int:
        """The commit that the run starts from: that of the resumed checkpoint, or 0. Guests also know this value."""
        return self.resume_commit or 0


@dataclass(frozen=True, kw_only=True)
class StartingPoint:
    """Where a run begins. The driver reads this from a checkpoint, which participants may not be able to open."""

    first_sample: Annotated[int, Interval(ge=0, le=10**18)] = 0
    """The number of the first training sample that this run takes from its corpus."""
    first_timeline: Annotated[int, Interval(ge=0, le=MAX_TIMELINE)] = 0
    """The timeline that this run begins with, above all others in its checkpoint folder."""
    held_out: str = ""
    """The ranges of tokens that stay held out after a resume with a corpus that has changed."""
    resume_manifest: str = ""
    """The hash of the manifest that a sealed run resumes from."""
    resumed_best: str = ""
    """The best step before the resumed checkpoint, as JSON."""
    resumed_changes: str = ""
    """What `tessera set` has changed before the resumed checkpoint, as JSON."""
    resumed_losses: list[float] = field(default_factory=list, hash=False)
    """The losses of the last steps before the resumed checkpoint, by which spikes are found."""
    resumed_skips: list[int] = field(default_factory=list, hash=False)
    """The skips of samples that a club's labs have made in earlier cuts, flattened: [step, samples, step, ...]."""
    is_restart: bool = False
    """Whether the run has started again, on other nodes or without a checkpoint in another cut. Its report goes on."""

    @property
    def best_before(self) -> BestStep | None:
        """The content of `resumed_best`, or None if it names no step."""
        try:
            return BestStep.from_json(json.loads(self.resumed_best)) if self.resumed_best else None
        except ValueError, RecursionError:
            return None

    @property
    def skips_before(self) -> list[tuple[int, int]]:
        """The content of `resumed_skips`, as pairs of a step and a number of samples."""
        return list(zip(self.resumed_skips[::2], self.resumed_skips[1::2], strict=False))


@dataclass(frozen=True, kw_only=True)
class CommandFacts:
    """What the run's command has asked for, so that the same command can be repeated after an interruption."""

    named: list[str] = field(default_factory=list, hash=False)
    """The settings that a command with `resume` has named. The rest come from whichever checkpoint it resumes."""
    keeps_data: bool = False
    """Whether the data's files were taken from the resumed checkpoint's settings, and so must be the same."""
    applied_choice: str = ""
    """The command's request to go back to a commit or to skip steps, as shell arguments. A repeated command finds this
    text in the newest checkpoint, and so does not go back or skip again."""
    has_former_defaults: bool = False
    """Whether the stored training was begun with other defaults than the present ones, which it keeps."""
    unset: list[str] = field(default_factory=list, hash=False)
    """The settings that the command leaves to its hardware; see `orchestrator.config.unset`."""
    from_model: list[str] | None = field(default=None, hash=False)
    """The settings that the command leaves to the model's config.json, where a resume reads them again, if known."""
    full_layout: dict[str, Any] = field(default_factory=dict, hash=False)
    """The settings of `layout` to which the run returns, while a lack of nodes makes it use fewer stages."""


@dataclass(frozen=True, kw_only=True)
class StoreFacts:
    """Where the checkpoints are stored, and which ones this run may delete. A store can have those of several runs.

    There are three kinds of store:

    - Shared (`keepers` is 0): all participants write to the folder or bucket `url`.
    - On Ray's nodes (`keepers` and `copies`): participants write to their nodes' disks, and the driver's folder is
      filled from those.
    - At the sites (only `keepers`, as in a club): the members' own folders are the whole store.
    """

    is_own_folder: bool = False
    """Whether `url` is the folder that the run has chosen for itself."""
    keepers: Annotated[int, Interval(ge=0, le=64)] = 0
    """The number of members who keep each stage of a checkpoint on their own disks. `url` and `resume` then name a
    folder of each machine. With 0, all participants share one store."""
    copies: str = ""
    """The name under which the nodes of a Ray cluster keep the checkpoints until they are in `url`, so that no folder
    has to be shared."""
    continued: list[str] = field(default_factory=list, hash=False)
    """The earlier runs of this training in `url`, as `RUN@FOLDER`. `keep_last` also covers their checkpoints up to that
    one."""
    spared: list[str] = field(default_factory=list, hash=False)
    """The folders of earlier checkpoints that `keep_last` does not cover, such as a former best one."""
    pinned: list[str] = field(default_factory=list)
    """The folders of checkpoints that are never deleted. A club pins the last one of each version."""
    evaluated_every: Annotated[int, Interval(ge=0, le=1_000_000_000)] = 0
    """Each multiple of this many commits gets a checkpoint, which stays until it is evaluated; 0: none."""

    def may_delete(self, manifest: Manifest, run: str) -> bool:
        """Whether the rules of retention of the run with this id apply to a checkpoint in its store."""
        if manifest.id.folder in self.spared:
            return False
        earlier_runs = (entry.rpartition("@") for entry in self.continued)
        last_covered = (CheckpointId.parse(folder) for name, _, folder in earlier_runs if name == manifest.run)
        return manifest.run == run or any(last is not None and manifest.id <= last for last in last_covered)

    @property
    def pinned_ids(self) -> set[CheckpointId]:
        """The checkpoints that `pinned` names."""
        return set(_ids(tuple(self.pinned)))

    @property
    def is_on_nodes(self) -> bool:
        """Whether `url` is a participant's own folder on a Ray node, from which the driver's folder is filled."""
        return bool(self.keepers and self.copies)

    @property
    def is_only_at_sites(self) -> bool:
        """Whether the sites' own folders are all the store there is, so that no driver claims or fills one."""
        return bool(self.keepers and not self.copies)


@dataclass(frozen=True, kw_only=True)
class SealFacts:
    """How trustees recognise a run with encrypted (sealed) checkpoints, and whom they give its keys.

    All of it is signed with the shared settings.
    """

    owner: str = ""
    """The public key of the run's owner."""
    training: str = ""
    """The id of the first sealed run of this model, under which trustees count shares."""
    club: str = ""
    """The hash of a club's first charter, which approvals name."""
    admission: Literal["host", "trustees"] = "host"
    """Who decides in a club that a machine gets trained weights. With `trustees`, as many must agree as are needed to
    open a checkpoint, so the host cannot collect stages under false names. With `host`, the host's ticket is enough, as
    in any other run."""
    admitted: list[str] = field(default_factory=list)
    """The machines that the club's charter admits: a code, a first layer, and one past the last."""
    earlier_owners: list[str] = field(default_factory=list, hash=False)
    """The hosts of earlier cuts of this training: a fingerprint, `:`, and the next host's first timeline."""


@dataclass(frozen=True)
class CheckpointConfig(SealFacts, StoreFacts, CommandFacts, StartingPoint, CheckpointSettings):
    """The checkpoints of a run: their settings, and what the driver has found in the store and agreed with trustees."""
