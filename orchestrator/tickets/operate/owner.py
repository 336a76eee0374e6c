"""What only a run's owner can do with tickets: name a delegate, renew them, and revoke them."""

from __future__ import annotations

import contextlib
import shlex
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from rich.console import Console

from actors.interface.errors import reason
from actors.interface.status import MeshStatus
from actors.membership.revocations import MAX_REVOCATIONS, TOO_MANY
from actors.membership.state.statements import revocation
from actors.steps.consensus.contributors import public_name
from actors.transport.security.vouchers import Delegate
from actors.transport.wire.errors import IdentityError
from checkpoint.storage.user_folders import absolute_path
from orchestrator.config.job_files import check_outside_job
from orchestrator.config.run_config import ConfigError
from orchestrator.run.control.run_connection import connect, load_owner
from sharding.extensions import Hook

_TICKET_REMARK = "To let its owner join again, print another ticket."
CONFIRM_S = 30.0
"""Time for the new certificates to come back by gossip."""
BanRemarks = Callable[[Sequence[str], set[str], MeshStatus, Path], Mapping[str, str]]
"""Says what a revocation means for each name. It gets those names, all that take part, and the owner's folder."""
_BAN_REMARKS: Hook[BanRemarks] = Hook("orchestrator", "operate.hooks", "ban_remarks")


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

        from orchestrator.tickets.renewals import credentials_of, send_renewals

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
    with connect(run_id, address, as_owner=True) as connection:
        import ray

        before = connection.status()
        taking_part = {member.name for member in before.participants}
        taking_part |= {name.partition("_")[0] for name in taking_part}  # delegates
        taking_part |= {public_name(member.name) for member in before.contributors}
        key = load_owner(connection.run_id, owner, "revoke invitations", before)
        remarks = dict.fromkeys(names, _TICKET_REMARK)
        for ban_remarks in _BAN_REMARKS.all():  # asked first, since an admission server forgets those whom it bans
            remarks |= ban_remarks(names, taking_part, before, key.folder)
        statements = [revocation(connection.run_id, name, key.sign) for name in names]
        for actor in connection.actors().values():
            with contextlib.suppress(ray.exceptions.RayError):
                ray.get(actor.revoke.remote(statements), timeout=10.0)
        if connection.status().refused.get(TOO_MANY, 0) > before.refused.get(TOO_MANY, 0):
            raise ConfigError(
                f"Not all of them are revoked: a run keeps at most {MAX_REVOCATIONS:,} revocations. "
                "Resume it from a checkpoint, with new tickets."
            )
        for name in names:
            what = "is removed from the run" if name in taking_part else "does not take part now, and cannot join"
            console.print(f"{name} {what}. {remarks[name]}")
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
