"""`tessera renew`: the run's owner extends the tickets of all participants that serve a stage."""

from __future__ import annotations

import time

from rich.console import Console

from actors.interface.errors import reason
from orchestrator.config.run_config import ConfigError
from orchestrator.run.run_connection import connect, load_owner

CONFIRM_S = 30.0
"""Time for the new certificates to come back by gossip."""


def renew(run_id: str, address: str, owner: str, console: Console) -> int:
    """Renew; return 1 unless all participants show their new certificates. The arguments are those of `revoke`.

    Raises ConfigError without the owner's key, or if no participant answers.
    """
    with connect(run_id, address, as_owner=True) as connection:
        import ray

        from orchestrator.run.participants.renewals import credentials_of, send_renewals

        key = load_owner(connection.run_id, owner, "renew tickets")
        actors, deadline = connection.actors(), time.monotonic() + CONFIRM_S
        actor = actors[connection.checked(connection.status().observer, actors)]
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
        console.print(text, highlight=False, markup=False)
    if not sent:
        console.print("No participant with a ticket serves a stage now.")
    return int(bool(waiting))
