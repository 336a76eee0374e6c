"""Finds runs in folders, and which run has written the checkpoint from which another one has resumed."""

from __future__ import annotations

import contextlib
import json
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import cached_property, lru_cache
from itertools import islice
from operator import attrgetter
from pathlib import Path
from typing import Any

from cryptography import x509

from actors.run_events.resuming import ResumedFromCheckpoint
from actors.steps.consensus.proof import ProvenDecision
from checkpoint.format.manifest import Manifest
from checkpoint.format.names import CheckpointId
from checkpoint.load import load_manifest
from checkpoint.storage.store import Store
from orchestrator.artifacts.export.places import REPORT
from orchestrator.artifacts.saved.places import nearby
from orchestrator.audit.verification.served_tokens import LEDGERS
from orchestrator.config.loading import config_hash, from_yaml
from orchestrator.environment.output.files import Journal, placed_lines
from orchestrator.ledger.cuts import CUTS
from orchestrator.ledger.ledger_file import NAME, Ledger
from orchestrator.ledger.parts import merged
from orchestrator.migrations.stored_settings import as_hashed
from orchestrator.telemetry.records.genesis import Genesis, LedgerError, RunIdentity, fingerprint
from orchestrator.telemetry.report_folders import REBUILT

FIRST_EVENTS = 200
"""The driver says among them from what it resumes."""
SHAPE = ("vocab_size", "hidden_size", "num_layers")


@dataclass(eq=False)
class StoredRun:
    """One run, in the ledgers of one or several sites. Iterating it yields their decisions by slot."""

    ledgers: dict[Path, Ledger] = field(default_factory=dict)

    @cached_property
    def genesis(self) -> Genesis:
        """The run's genesis, from a founder's ledger if there is one."""
        return max((ledger.genesis for ledger in self.ledgers.values()), key=lambda one: one.is_known)

    @property
    def folders(self) -> list[Path]:
        """The folders of the run's reports."""
        return list(dict.fromkeys(path.parent for path in self.ledgers))

    def __iter__(self) -> Iterator[ProvenDecision]:
        return merged(self.ledgers.values())

    def setting(self, section: str, name: str, default: Any = None) -> Any:
        """Return one of those that its participants have signed."""
        return self._settings.get(section, {}).get(name, default)

    @cached_property
    def _settings(self) -> Mapping[str, Any]:
        return as_hashed(self.genesis.settings)

    @property
    def trains(self) -> bool:
        """False for a run of `tessera serve`."""
        return not self.setting("serve", "only")

    @property
    def title(self) -> str:
        """The run's id for people. The runs of a club have one id, so each is told by the step with which it begins."""
        if not self.setting("checkpoint", "keepers") or self.resumed is None:
            return self.genesis.run_id
        return f"{self.genesis.run_id}, {'from' if self.trains else 'serving'} step {self.resumed.commit}"

    @property
    def has_steps(self) -> bool:
        """False for a run that has ended before it trained anything. Raises LedgerError."""
        return any(proven.decision.record is not None and proven.decision.record.tokens for proven in self)

    @property
    def resumed(self) -> CheckpointId | None:
        """The checkpoint with which it has begun."""
        commit = self.setting("checkpoint", "resume_commit")
        return None if commit is None else CheckpointId(self.setting("checkpoint", "resume_timeline") or 0, commit)

    @property
    def first_timeline(self) -> int:
        """Higher than those of all earlier runs in its store."""
        return int(self.setting("checkpoint", "first_timeline", 0))

    @cached_property
    def order(self) -> tuple[float, float, int]:
        """Higher for a later run: when its owner's key was made, and for runs of one second or one owner the rest."""
        made = x509.load_pem_x509_certificate(self.genesis.authority.encode()).not_valid_before_utc
        started = self._report.get("started")
        if self.setting("checkpoint", "keepers"):  # a club's ledgers may be rebuilt, and then have no report
            started = 0.0
        return made.timestamp(), started if isinstance(started, int | float) else 0.0, self.first_timeline

    @cached_property
    def _report(self) -> Mapping[str, Any]:
        """A few fields of the run's report.

        It is not signed, so it only helps to find runs and gaps. It is empty if a later run with this id has replaced
        it.
        """
        for path in self.ledgers:
            with contextlib.suppress(OSError, ValueError, RecursionError):
                if path.name == NAME and isinstance(found := json.loads(path.with_name(REPORT).read_bytes()), dict):
                    last = found["steps"][-1:] if isinstance(found.get("steps"), list) else []
                    return {"started": found.get("started"), "config": found.get("config"), "steps": last}
        return {}

    @property
    def reported_commit(self) -> int:
        """The commit up to which the run's report says that it has trained; 0 if that is not known."""
        with contextlib.suppress(LookupError, TypeError, ValueError, OverflowError):
            return int(self._report["steps"][-1]["step"]) + 1
        return 0

    def store(self, setting: str) -> str:
        """Return `url` or `resume` of its checkpoints, as the report has it; empty if that is not known."""
        with contextlib.suppress(LookupError, TypeError):
            return str(self._report["config"]["checkpoint"][setting])
        return ""

    @cached_property
    def resumed_stores(self) -> list[str]:
        """Folders of this machine that `checkpoint.resume` may mean."""
        return list(nearby(self.store("resume"), str(self.folders[0])))

    @cached_property
    def resumed_run(self) -> str:
        """Id of the run that has written its first checkpoint, by its events or that checkpoint; empty if unknown."""
        for path in self.ledgers:
            events = path.with_name(path.name.replace(Path(NAME).stem, Path(Journal.EVENTS).stem))
            with contextlib.suppress(OSError, LookupError, TypeError):
                for _, _, line in islice(placed_lines(events), FIRST_EVENTS):
                    if line.get("name") == ResumedFromCheckpoint.__name__ and self.resumed is not None:
                        data = line["data"]
                        if data["commit"] == self.resumed.commit and data["run"]:
                            return str(data["run"])
        return "" if self.resumed_manifest is None else self.resumed_manifest.run

    @cached_property
    def resumed_manifest(self) -> Manifest | None:
        """The manifest of the checkpoint from which the run has resumed, if that is on this machine."""
        for url in self.resumed_stores:
            with contextlib.suppress(ValueError):
                assert self.resumed is not None
                return load_manifest(Store.open(url), self.resumed)
        return None


@lru_cache(256)
def _saved_hash(config: str) -> str:
    """Return the hash of the settings in a manifest; empty if this version cannot read them."""
    with contextlib.suppress(ValueError):
        return config_hash(from_yaml(config))
    return ""


class StoredRuns:
    """The runs that were found."""

    def __init__(self) -> None:
        self._runs: dict[RunIdentity, StoredRun] = {}
        self._by_path: dict[Path, StoredRun] = {}
        self._by_timeline: list[StoredRun] = []
        """All runs, sorted when `writer` needs them."""
        self._searched: set[Path] = set()
        self.unreadable: dict[Path, str] = {}
        """Ledgers that a search has found -> what is wrong."""

    def __iter__(self) -> Iterator[StoredRun]:
        return iter(list(self._runs.values()))

    def add(self, folder: Path, name: str = NAME) -> StoredRun:
        """Add a ledger, and return its run. Raises LedgerError."""
        path = folder.resolve() / name
        if known := self._by_path.get(path):
            return known
        ledger = Ledger(folder, name)
        run = self._runs.setdefault(RunIdentity.of(ledger.genesis), StoredRun())
        run.ledgers[path] = ledger
        self._by_path[path] = run
        self._by_timeline = []
        for cached in ("genesis", "_settings"):
            vars(run).pop(cached, None)
        return run

    def search(self, folders: Iterable[Path]) -> int:
        """Add the runs in these folders and in those directly below, with their earlier cuts; count the ledgers."""
        found = 0
        for folder in (folder.resolve() for folder in folders):
            places = ("", "*/", f"{CUTS}/*/", f"*/{CUTS}/*/")
            for path in sorted(path for place in places for path in folder.glob(place + LEDGERS)):
                found += 1
                if path not in self._searched:
                    self._searched.add(path)
                    try:
                        self.add(path.parent, path.name)
                    except (LedgerError, OSError) as error:
                        self.unreadable[path] = str(error)
        return found

    def parent(self, run: StoredRun) -> StoredRun | None:
        """Return the run that has written the checkpoint with which this one has begun; None if none is found.

        Many runs have a timeline and a commit of these numbers, so that is not enough.
        """
        if (resumed := run.resumed) is None:
            return None
        self.search(Path(store).parent for store in run.resumed_stores)
        return self.writer(resumed, run.resumed_run, run, run.resumed_manifest)

    def writer(
        self, checkpoint: CheckpointId, run_id: str, child: StoredRun | None = None, manifest: Manifest | None = None
    ) -> StoredRun | None:
        """Return the run that has written a checkpoint. Without its id, it is one with the child's store or folder.

        The settings in its manifest choose among training runs that have had the same id.
        """
        saved_hash = _saved_hash(manifest.config) if manifest is not None else ""

        def is_same_training(one: StoredRun) -> bool:
            """A club keeps its id and its owner when it goes on to serve."""
            if child is None or child.genesis.run_id != one.genesis.run_id:
                return False
            club = child.setting("checkpoint", "resume_manifest") and child.setting("checkpoint", "keepers")
            if club and any(
                folder.parent.name == REBUILT for folder in one.folders
            ):  # its host may have changed, and its store proves it
                return True
            return fingerprint(child.genesis.authority) == fingerprint(one.genesis.authority)

        def fits(one: StoredRun) -> bool:
            first_timeline = max(one.first_timeline, one.resumed.timeline + 1 if one.resumed else 0)
            if not one.trains or first_timeline > checkpoint.timeline:
                return False
            if child is None:
                return one.genesis.run_id == run_id
            if any(one.setting("model", name) != child.setting("model", name) for name in SHAPE):
                return False
            if run_id:  # clocks of two machines may differ, so the time only chooses among runs with this id
                return one.genesis.run_id == run_id
            if is_same_training(one):
                return True
            is_near = one.folders == child.folders or "" != one.store("url") == child.store("resume")
            return is_near and one.order <= child.order

        def rank(one: StoredRun) -> tuple[bool, bool, bool, int, tuple[float, float, int]]:
            # The runs of one training run follow each other by their timelines, whatever their reports say.
            is_earlier = child is None or is_same_training(one) or one.order <= child.order
            return (
                one.genesis.config_hash == saved_hash,
                is_same_training(one),
                is_earlier,
                one.first_timeline,
                one.order,
            )

        # Labs have a run for each switch, so the search begins at the checkpoint, and ends when none can rank higher.
        ideal = bool(saved_hash), child is not None, True
        best = None
        for one in self._up_to(checkpoint.timeline):
            if best is not None and one.first_timeline < best.first_timeline and rank(best)[:3] == ideal:
                break
            if fits(one) and (best is None or rank(one) >= rank(best)):
                best = one
        return best

    def _up_to(self, timeline: int) -> Iterator[StoredRun]:
        """Yield the runs that have begun with a timeline or before it, the newest first."""
        key = attrgetter("first_timeline")
        runs = self._by_timeline = self._by_timeline or sorted(self, key=key)
        return (runs[place] for place in reversed(range(bisect_right(runs, timeline, key=key))))
