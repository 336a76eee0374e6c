"""`tessera revoke`: the run's owner takes back tickets and invitations, used or not."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence

from rich.console import Console

from actors.membership.revocations import MAX_REVOCATIONS, TOO_MANY
from actors.membership.state.statements import revocation
from orchestrator.config.run_config import ConfigError
from orchestrator.run.run_connection import connect, load_owner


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
        taking_part = {one.name for one in before.participants}
        taking_part |= {name.partition("_")[0] for name in taking_part}  # delegates
        sign = load_owner(connection.run_id, owner, "revoke invitations").sign
        statements = [revocation(connection.run_id, name, sign) for name in names]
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
            console.print(f"{name} {what}. To let its owner join again, print another ticket.", highlight=False)
    return 0
