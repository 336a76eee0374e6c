"""`tessera leave --for-good`: a member hands over her stage, her copies and her place as a trustee, in this order."""

from __future__ import annotations

import math
import time
from collections.abc import Callable

from actors.keeping.listing import HANDED_OVER, LEAVING
from checkpoint.catalog import checkpoint_ids
from checkpoint.format.errors import CheckpointError
from checkpoint.format.names import CheckpointId
from checkpoint.load import load_manifest
from checkpoint.sealing.format.charter import Charter
from checkpoint.sealing.resealing import has_trustees_of
from checkpoint.sealing.stored_keys import load_keys
from checkpoint.storage.store import Store
from orchestrator.club.folder.club_folder import ClubFolder, club_named
from orchestrator.club.folder.start import end_command
from orchestrator.club.formats.versions import pinned_checkpoints
from orchestrator.club.people.governance import Governance
from orchestrator.club.switching.cuts import approved_plan
from orchestrator.config.run_config import ConfigError
from orchestrator.run.local.join_lock import running_join
from orchestrator.tickets.joining.clock import CLOCK, Clock
from orchestrator.trustees.members import FURTHER_MACHINE

LOOK_S = 1.0


def leave_for_good(
    run_id: str, say: Callable[[str], None], sleep: Callable[[float], None] = time.sleep, clock: Clock = CLOCK
) -> None:
    """Wait without a limit until the club needs this machine no more, and end its command. Raises ValueError, OSError.

    It can be interrupted, and repeated.
    """
    club = club_named(run_id)
    if approved_plan(club) is not None:  # the run would drop this lab before it has saved its stage
        raise ConfigError(
            "End your job with `scancel`, which saves your stage. The host then leaves your lab out with "
            "`tessera host --cut-anew`."
        )
    if running_join(club.folder) is None:
        raise ConfigError("Start your `tessera join` in another terminal first: it hands everything over.")
    store = Store.open(str(club.url))
    said = ""
    since = club.state().entry
    try:
        while reason := what_is_left(club_named(club.name), since):
            if reason != said:
                say(said := reason)
            sleep(LOOK_S)
    except BaseException:
        if club.notice.settings.get("checkpoint.keepers"):
            store.delete([LEAVING, HANDED_OVER])
        raise
    end_command(club.folder, clock)
    say(f"{club.notice.run_id} needs this machine no more. Your credit stays. You can delete {club.folder}.")


def what_is_left(club: ClubFolder, since: float = math.inf) -> str:
    """Take the next step of a departure, and return what it waits for; an empty text once it is complete.

    Raises ValueError, OSError, and ConfigError if her request has ended after the entry `since` without success.
    """
    rules = Governance(club)
    store = Store.open(club.url)
    name = FURTHER_MACHINE.sub("", club.folder.name)
    is_listed = rules.own_key is not None or any(one.name == club.folder.name for one in rules.seats())
    proposal = rules.without(name) if is_listed else rules.charter
    if lacking := rules.stages_without_seat(proposal):
        return (
            f"Nobody else has stage {lacking[0]}. Ask {rules.charter.host} for a ticket for a newcomer, who adds "
            f"mesh.stage={lacking[0]} to her command. This command waits for her."
        )
    first = club.notice.charters[-1]  # a training run seals its checkpoints for the trustees with whom it has begun
    if club.notice.in_training is not None and len(set(first.trustees) & set(proposal.trustees)) < first.threshold:
        return "The training under way needs your trustee key. This command waits for its end."
    if club.notice.settings.get("checkpoint.keepers"):
        store.create(LEAVING, b"1")
        if is_listed and not store.exists(HANDED_OVER):
            return "The others fetch the checkpoints that this machine keeps. Enough of them have to be on."
    if is_listed:
        if (settled := rules.log.state.outcome(rules.intention_of(proposal).digest)) and settled.entry > since:
            raise ConfigError(f"The club does not go on without {name}. {settled.problem}")
        missing = rules.propose(proposal)
        approve = f"{missing} more of the trustees have to run `tessera trustee approve`. Its code is {proposal.code}."
        lines = [f"The club is asked to go on without {name}."]
        if proposal.threshold < rules.charter.threshold:
            lines.append(f"That lowers the threshold from {rules.charter.threshold} keys to {proposal.threshold}.")
        if missing:
            lines.append(approve)
        return " ".join(lines)
    if not is_sealed_for(club, rules.charter):
        return "The members give the remaining trustees new shares of the keys. Each stage needs a machine that is on."
    return ""


def is_sealed_for(club: ClubFolder, charter: Charter) -> bool:
    """Whether the trustees of a charter are shown to open all versions and the newest checkpoint. Raises StoreError."""
    store = Store.open(club.url)
    stored = [id for id in checkpoint_ids(store) if store.exists(id.manifest)]
    pinned = map(CheckpointId.parse, pinned_checkpoints(club.notice.versions))
    try:
        manifests = (load_manifest(store, id) for id in {*stored[:1], *(one for one in pinned if one in stored)})
        return all(has_trustees_of(load_keys(store, one).terms, charter) for one in manifests)
    except CheckpointError:  # its indexes are still being copied
        return False
