"""What a member's program signs by itself, because it only repeats what people have decided or what has happened."""

from __future__ import annotations

import contextlib
from itertools import permutations

from checkpoint.sealing.admissions import spans_of
from checkpoint.sealing.format.charter import machine_code
from checkpoint.storage.holding_marks import marked_holdings
from checkpoint.storage.store import Store
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.folder.first_entry import EarlierClub, voted_machines
from orchestrator.club.folder.host_record import REVOKED
from orchestrator.club.folder.wanted_scores import WantedScores
from orchestrator.club.log import changes as log
from orchestrator.club.log.changes import Intention, Word
from orchestrator.club.log.club_log import ClubLog
from orchestrator.club.log.rules import NotReadyError, RuleError, changed
from orchestrator.club.log.run_rules import why_not_allowed
from orchestrator.club.log.state import ClubState
from orchestrator.club.migrations.requests import waiting_requests
from orchestrator.club.versions.fallback import ending_of
from orchestrator.trustees.stored_runs import StoredRuns


def sign_routine(club: ClubFolder, club_log: ClubLog, store: Store, earlier: EarlierClub | None) -> None:
    """Sign all that is due. Calling it again signs nothing twice. Raises ValueError, OSError.

    Args:
        club: of the member.
        club_log: as she knows it.
        store: of the club.
        earlier: her files, while the log has no entry.
    """
    state = club_log.state
    if not state.entry:
        if earlier is not None and (first := earlier.first_entry()) is not None:
            club_log.answer(first, Word.AGREES)
        return
    for request in waiting_requests(store, state):
        if any(key.public in request.signers for key in club_log.own_keys(request.intention)):
            club_log.answer(request.intention, Word.AGREES)
    if any(isinstance(one.intention.changes[0], log.ServeWithoutHost) for one in club_log.waiting()):
        ask_to_serve(club, club_log)
    _agree_to_equal_changes(club_log)
    _ask_for_scores(club, club_log)
    if state.charter.host == club.folder.name:
        _enter_revocations(club, club_log)
        if state.charter.admission == "host":
            _enter_holders(club_log, store)


def ask_to_serve(club: ClubFolder, club_log: ClubLog) -> ClubState | None:
    """Sign that the training run has ended as the member's store says, and is to be served. Raises ValueError, OSError.

    Returns the state that this entry would give, or None if the members cannot serve it.
    """
    state = club_log.state
    if state.entry and (ending := ending_of(state.notice, StoredRuns(Store.open(club.url)), state.charter)):
        intention = Intention((log.ServeWithoutHost(ending),), after=state.entry)
        club_log.answer(intention, Word.AGREES)
        with contextlib.suppress(RuleError):
            return changed(state, intention)
    return None


def _agree_to_equal_changes(club_log: ClubLog) -> None:
    """A person who asks again for a change that she has just withdrawn makes a second request for it."""
    waiting = [one for one in club_log.waiting() if isinstance(one.intention.changes[0], log.SetSettings)]
    for agreed, other in permutations(waiting, 2):
        if agreed.intention.changes != other.intention.changes:
            continue
        for key in club_log.own_keys(agreed.intention):
            signer = str(key.public)
            has_agreed = agreed.has_word(signer, Word.AGREES) and not agreed.has_word(signer, Word.REFUSES)
            if has_agreed and not club_log.request(other.intention).has_word(signer, *Word):
                club_log.say(other.intention, Word.AGREES, key)


def _ask_for_scores(club: ClubFolder, club_log: ClubLog) -> None:
    """Ask once for the budget that this member's `telemetry.eval_tasks` need."""
    state = club_log.state
    wanted = WantedScores.read(club.folder)
    if wanted is None or any(budget.grant == wanted.grant for budget in state.scores):
        return
    change = log.AllowScores(wanted.run, club.folder.name, wanted.grant, wanted.tokens)
    intention = Intention((change,), club_log.identity.peer_id)
    if state.outcome(intention.digest) is None and not why_not_allowed(state, change):
        club_log.ask(intention)


def _enter_revocations(club: ClubFolder, club_log: ClubLog) -> None:
    """`tessera revoke` works without a running club. Once the log has the name, it outlasts the host."""
    for name in sorted(path.name for path in (club.folder / REVOKED).glob("*")):
        if not club_log.state.charter.has_removed("", name):
            _agree_if_allowed(club_log, log.Revoke(name))


def _enter_holders(club_log: ClubLog, store: Store) -> None:
    """Where the host alone admits, the run gives out the stages. Their holders need seats, to deal keys again."""
    charter = club_log.state.charter
    held = marked_holdings(store)
    keys = {one.key for one in held.entries if not charter.has_removed(one.key)}
    unseated = {key for key in keys if (seat := charter.seat(key)) is None or not held.of(key) <= seat.layers}
    for key, (name, person) in voted_machines(store, charter.training).items() if unseated else ():
        if key in unseated:
            _agree_if_allowed(club_log, log.Admit(machine_code(key), name, person, spans_of(held.of(key))), key)


def _agree_if_allowed(club_log: ClubLog, change: log.Change, machine: str = "") -> None:
    intention = Intention((change,))
    with contextlib.suppress(RuleError, NotReadyError):
        changed(club_log.state, intention, machine)
        club_log.answer(intention, Word.AGREES)
