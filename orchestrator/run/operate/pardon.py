"""Carries out `tessera pardon`, which lets a member that was removed for wrong results take part again.

Such a member is *convicted*. The command signs a pardon with the key of the run's owner, sends it to the participants,
and waits until the voters have decided on it.
"""

from __future__ import annotations

from dataclasses import replace

from rich.console import Console

from actors.interface.status import MeshStatus
from actors.steps.consensus.contributors import public_name
from actors.steps.consensus.pardon import Pardon
from orchestrator.config.run_config import ConfigError
from orchestrator.run.control.run_connection import connect, give_order, load_owner
from orchestrator.telemetry.incidents.incident import names


def pardon_for(status: MeshStatus, name: str) -> Pardon:
    """Return what the owner has to sign for a member. Raises ConfigError."""
    machines = (convicted for convicted in status.convicted if public_name(convicted) == name)
    name = name if name in status.convicted else next(machines, name)
    if name not in status.convicted:
        others = f", only {names(status.convicted)}" if status.convicted else ""
        is_revoked = name in map(public_name, status.revoked)
        ban = " A pardon does not undo `tessera revoke`." if is_revoked else ""
        raise ConfigError(f"Run {status.run_id} has not removed {name} for wrong work{others}.{ban}")
    return Pardon(status.convicted_peers[status.convicted.index(name)], status.step_id)


def pardon(run_id: str, name: str, address: str, owner: str, console: Console) -> int:
    """Give the voters a pardon; return 1 if they have not decided on it in time. Raises ConfigError."""
    notify = console.print
    with connect(run_id, address, as_owner=True) as connection:
        status = connection.status()
        run_id = connection.run_id
        order = pardon_for(status, name)
        order = replace(order, signature=load_owner(run_id, owner, "pardon a member", status).sign(order.text(run_id)))
        if not give_order(
            connection,
            lambda actor: actor.pardon.remote(order),
            lambda latest: latest.has_begun and order.peer not in latest.convicted_peers,
        ):
            notify(f"The pardon is given, and waits for the round to end. Check with `tessera status {run_id}`.")
            return 1
    notify(f"{name} is pardoned, and takes part again by repeating the command on that machine.")
    return 0
