"""The records of a run in its report folder. The core keeps the genesis, and an extension also the signed decisions.

The *genesis* says who has begun the run, and with which settings. `RunRecords` stores only that. The ledger's extension
subclasses it to keep every signed decision too, which is why most methods here do nothing. The recorder gets the right
class from `records_class`.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from actors.interface.tallies import Tally
from actors.steps.consensus.proof import ProvenDecision
from orchestrator.environment.output.files import write_atomic
from orchestrator.telemetry.records.genesis import Genesis, LedgerError, RunIdentity
from sharding.extensions import Hook, MissingExtensionError

GENESIS = "genesis.json"
LEDGER = "decisions.jsonl"
"""The file in which the extension keeps the genesis and the decisions."""
SlotFilter = Callable[[int], bool]
"""Returns whether the decision of a slot is wanted."""


@dataclass(frozen=True)
class EarlierRun:
    """A run that has led to the present one, in the same training."""

    first_era: int
    end: int
    """The commit up to which its steps count."""
    select: Callable[[SlotFilter], Iterable[ProvenDecision]]
    """Yields the wanted decisions, by slot. Raises LedgerError."""


class RunRecords:
    """Keeps only the genesis, which a driver needs to attach. Its methods raise OSError.

    The recorder calls `begin` once a run, and `add` for each decision. If it has resumed a folder, it first asks
    `is_of_other_run`. Another run's files are replaced, unless the new run continues that training (`make_room_for`).

    Args:
        folder: the report's folder.
        resume: continue what is there.
    """

    def __init__(self, folder: Path, *, resume: bool) -> None:
        self._folder = folder

    @staticmethod
    def genesis_in(folder: Path) -> Genesis:
        """Return how the newest run of a report folder has begun. Raises LedgerError."""
        try:
            values = json.loads((folder / GENESIS).read_bytes())
        except (OSError, ValueError) as error:
            raise LedgerError(f"{folder / GENESIS} cannot be read: {error}") from None
        return Genesis.from_dict(values, joined=True)

    @staticmethod
    def decisions_in(folder: Path) -> Iterable[ProvenDecision]:
        """Return the decisions of the newest run of a report folder, by slot. Raises ValueError."""
        if (folder / LEDGER).is_file():  # ignoring its decisions would replay another run than the recorded one
            raise MissingExtensionError.needed_by(f"The ledger in {folder}")
        return ()

    @staticmethod
    def left_for_driver(folder: Path, after: int) -> list[ProvenDecision]:
        """Return the next decisions after a slot, unless the folder is that of a driver, who has them already."""
        return []

    @staticmethod
    def add_tallies(folder: Path, tallies: Sequence[Tally]) -> None:
        """Add serving records to those that the driver has written."""

    def is_of_other_run(self, genesis: Genesis) -> bool:
        """Return whether the folder has another run than the one with this beginning."""
        stored = self._stored_genesis()
        return stored is not None and RunIdentity.of(stored) != RunIdentity.of(genesis)

    def make_room_for(self, genesis: Genesis) -> bool:
        """Return whether the run with this genesis continues the training of the folder's run.

        If so, the subclass also sets the earlier run's ledger aside. Here there is nothing to move.
        """
        stored = self._stored_genesis()
        # A restart keeps the owner's key, and any other run with this id makes a new one.
        return stored is not None and (stored.run_id, stored.authority) == (genesis.run_id, genesis.authority)

    def _stored_genesis(self) -> Genesis | None:
        try:
            return self.genesis_in(self._folder)
        except LedgerError:
            return None

    def begin(self, genesis: Genesis) -> None:
        """Store the genesis when a run begins, or when a resumed folder goes on with its run."""
        write_atomic(self._folder / GENESIS, json.dumps(genesis.to_dict()))

    def add(self, proven: ProvenDecision) -> None:
        """Keep a decision of the run that has begun last."""

    def select(self, is_wanted: SlotFilter) -> Iterable[ProvenDecision]:
        """Return the wanted decisions of that run, by slot. Raises LedgerError."""
        return ()

    def earlier_runs(self, genesis: Genesis, read: Mapping[str, int]) -> tuple[list[EarlierRun], dict[str, int]]:
        """Return the runs before this one that may have unread steps, the oldest first, and the next `read`.

        `read` has the size of each earlier run's records when they were last read.
        """
        return [], {}

    def served(self, run: RunIdentity) -> tuple[int, int]:
        """Return the requests and the written tokens that the run's gateways have counted."""
        return 0, 0

    def flush(self) -> None:
        """Write what could not be written."""

    def sync(self) -> None:
        """Make all that was written outlast a power cut."""

    def close(self) -> None:
        """Close the files."""


_SIGNED_RECORDS: Hook[type[RunRecords]] = Hook("orchestrator", "signed_records", "SignedRecords")


def records_class() -> type[RunRecords]:
    """Return the kind of records that this copy of Tessera keeps."""
    return _SIGNED_RECORDS.one_or(RunRecords)
