"""What only the owner of a run can do: `tessera delegate`, `renew` and `revoke`."""

from __future__ import annotations

import contextlib
import difflib
import shlex
import time
from collections.abc import Collection, Sequence
from pathlib import Path

from rich.console import Console

from actors.interface.errors import reason
from actors.interface.status import MeshStatus
from actors.membership.revocations import MAX_REVOCATIONS, TOO_MANY
from actors.membership.state.statements import revocation
from actors.participant.storage.participant_folder import LOCK
from actors.participant.storage.state_dir import DOOR
from actors.steps.consensus.contributors import public_name
from actors.transport.security.vouchers import Delegate
from actors.transport.wire.errors import IdentityError
from checkpoint.storage.file_lock import is_locked
from checkpoint.storage.user_folders import absolute_path, checked_name
from orchestrator.club.folder.host_record import Training
from orchestrator.config.job_files import check_outside_job
from orchestrator.config.run_config import ConfigError
from orchestrator.environment.output.plain_names import visible
from orchestrator.open_run.admission.door import folded
from orchestrator.open_run.admission.files import DoorFiles
from orchestrator.run.control.run_connection import connect, load_owner

_TICKET_REMARK = "To let its owner join again, print another ticket."
CONFIRM_S = 30.0
"""Time for the new certificates to come back by gossip."""


def delegate(run_id: str, name: str, out: str, owner: str, console: Console, *, separate: bool = False) -> int:
    """Write a delegate's key into the new folder `out`; return the exit code. Raises ConfigError."""
    folder = absolute_path(out or name, "--out")
    check_outside_job("--out", out or name)
    try:
        Delegate.create(load_owner(run_id, owner, "name delegates"), name, run_id, folder, separate=separate)
    except (IdentityError, OSError) as error:
        raise ConfigError(f"No delegate was made: {error}.") from None
    gets = "Together they get one share of the model."
    if separate:
        gets = f"With enough of them, {name} can get the whole model."
    console.print(
        f"Send the folder {folder} like a password. On a machine that takes part in the run, `tessera ticket "
        f"--delegate {shlex.quote(folder.name)}` then prints tickets. {gets} "
        f"`tessera revoke {run_id} {name}` takes back all of them.",
    )
    return 0


def renew(run_id: str, address: str, owner: str, console: Console) -> int:
    """Extend the tickets of all participants that serve a stage; return 1 unless all show their new certificates.

    The arguments are those of `revoke`. Raises ConfigError without the owner's key, or if no participant answers.
    """
    with connect(run_id, address, as_owner=True) as connection:
        import ray

        from orchestrator.run.participants.renewals import credentials_of, send_renewals

        status = connection.status()
        key = load_owner(connection.run_id, owner, "renew tickets", status)
        actors = connection.actors()
        deadline = time.monotonic() + CONFIRM_S
        actor = actors[connection.checked(status.observer, actors)]
        try:
            waiting = sent = send_renewals(actor, key, share=0.0)
            while waiting and time.monotonic() < deadline:
                time.sleep(0.2)
                shown = credentials_of(actor)
                waiting = {name: old for name, old in waiting.items() if shown.get(name, old) == old}
        except ray.exceptions.RayError as error:
            raise ConfigError(f"A participant has stopped answering: {reason(error)}. Try again.") from None
    for name in sorted(sent):
        text = f"{name} does not answer. Try again later." if name in waiting else f"The ticket of {name} is renewed."
        console.print(text)
    if not sent:
        console.print("No participant with a ticket serves a stage now.")
    return int(bool(waiting))


def revoke(run_id: str, names: Sequence[str], address: str, owner: str, console: Console) -> int:
    """Tell the run that participants of these names may not take part any more; return the exit code.

    Args:
        run_id: id of the run.
        names: of participants, as their tickets say.
        address: of its Ray cluster; empty to look it up by the run id.
        owner: folder with the owner's key; empty for the folder in which the run created it.
        console: for the answer.

    Raises ConfigError without the owner's key, if no participant answers, or if the run keeps no more revocations.
    """
    if not (address or owner) and (training := Training.find(run_id)) is not None:
        if training.name in names:
            raise ConfigError(f"{training.name} hosts {run_id}, and cannot be revoked.")
        for name in names:
            training.revoke(checked_name(name, "The name", is_person=True))
        if not is_locked(training.folder / training.name / LOCK):
            console.print(f"{', '.join(names)} cannot take part from the next start of {run_id} on.")
            return 0
    with connect(run_id, address, as_owner=True) as connection:
        import ray

        before = connection.status()
        taking_part = {one.name for one in before.participants}
        taking_part |= {name.partition("_")[0] for name in taking_part}  # delegates
        taking_part |= {public_name(one.name) for one in getattr(before, "contributors", ())}
        key = load_owner(connection.run_id, owner, "revoke invitations", before)
        at_door = _names_at_door(key.folder)  # the door forgets those whom it bans
        statements = [revocation(connection.run_id, name, key.sign) for name in names]
        for actor in connection.actors().values():
            with contextlib.suppress(ray.exceptions.RayError):
                ray.get(actor.revoke.remote(statements), timeout=10.0)
        if connection.status().refused.get(TOO_MANY, 0) > before.refused.get(TOO_MANY, 0):
            raise ConfigError(
                f"Not all of them are revoked: a run keeps at most {MAX_REVOCATIONS:,} revocations. "
                "Resume it from a checkpoint, with new tickets."
            )
        is_open = at_door is not None or bool(getattr(before, "contributors", ()))
        for name in names:
            what = "is removed from the run" if name in taking_part else "does not take part now, and cannot join"
            remark = _ban_remark(name, taking_part | (at_door or set())) if is_open else _TICKET_REMARK
            console.print(f"{name} {what}. {remark}")
        if warning := _lost_quorum(before, connection.run_id, names):
            console.print(warning)
    return 0


def _lost_quorum(status: MeshStatus, run_id: str, names: Sequence[str]) -> str:
    """Return a sentence if too few voters remain without these participants or delegates; empty otherwise."""
    revoked = [vote.name for vote in status.votes if vote.name in names or vote.name.partition("_")[0] in names]
    remaining = [vote for vote in status.votes if vote.name not in revoked and not vote.lost]
    if not revoked or len(remaining) >= status.quorum:
        return ""
    command = shlex.join(["tessera", "remove-voters", run_id, *revoked])
    return (
        f"That leaves {len(remaining)} of {len(status.votes)} votes, and {status.quorum} must agree. "
        f"So the run pauses. `{command}` lets it go on."
    )


def _names_at_door(owner_folder: Path) -> set[str] | None:
    """Return the names of all who have been admitted by the owner's door, or wait there; None without a door."""
    if not (owner_folder / DOOR).exists():
        return None
    with contextlib.suppress(ConfigError, OSError):  # the ban matters more than the remark
        state = DoorFiles(owner_folder / DOOR).load()
        return {*state.spellings.values(), *(entry.applicant.name for entry in state.entries)}
    return set()


def _ban_remark(name: str, known: Collection[str]) -> str:
    spellings = {folded(spelling): spelling for spelling in known}
    if folded(name) in spellings:
        return "The ban is for good."
    close = difflib.get_close_matches(folded(name), spellings, n=1)
    guess = f" Did you mean {visible(spellings[close[0]])}?" if close else ""
    return f"This site knows nobody of that name, so this may ban only the name.{guess}"
