"""`tessera host --take-over`: a member becomes the host, with the consent of the trustees or of the host before her."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import replace

from actors.transport.security.identity import Owner
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.hosting.folder.club_folder import ClubFolder, club_named
from orchestrator.hosting.folder.host_record import TICKETS, Training
from orchestrator.hosting.folder.settings import asked_settings
from orchestrator.hosting.folder.start import end_command
from orchestrator.hosting.formats.charters import install_succession
from orchestrator.hosting.network.port import opened_port, with_port
from orchestrator.hosting.people.governance import Governance
from orchestrator.run.local.join_lock import running_join

NEXT_OWNER = "next.owner"
"""In a member's folder: the authority that she has proposed. It becomes `owner` once she is the host."""
LOOK_S = 1.0


def is_succeeded(training: Training) -> bool:
    """Whether another member has become the host of a training that this machine has hosted. Raises ValueError."""
    club = ClubFolder.find(training.run_id)
    if club is None or not club.notice.charters:
        return False
    return Governance(club).charter.authority != training.owner().ca_pem.decode()


def take_over(
    config: RunConfig,
    port: int,
    address: str,
    relay: str,
    say: Callable[[str], None],
    sleep: Callable[[float], None] = time.sleep,
) -> None:
    """Propose this machine as the host, wait for consent without a limit, and make its folder that of a host.

    Her own `tessera join` passes the proposal on meanwhile, and is ended at the end. Raises ValueError, OSError.
    """
    if (known := Training.find(config.run_id)) is not None and not is_succeeded(known):
        return
    club = club_named(config.run_id)
    folder = club.folder
    training = with_port(Training(config.run_id, folder.name), config.mesh, port, address, relay)
    authority = Owner.load_or_create(folder / NEXT_OWNER).ca_pem
    rules = Governance(club)
    with opened_port(training, config.mesh, say) as contacts:
        training = replace(training, contacts=contacts, asked=asked_settings(config))
    if rules.charter.authority != authority.decode():
        if running_join(folder) is None:
            raise ConfigError(
                "Start your `tessera join` in another terminal first: it takes the request to the others."
            )
        proposal = rules.with_own_host(authority, contacts)
        if missing := rules.propose(proposal):
            say(
                f"{rules.charter.host}, or {missing} more of the trustees, have to run `tessera trustee approve`. Tell "
                f"them the code {proposal.code} by phone. This command waits for them."
            )
        while (rules := Governance(club)).charter.number < proposal.number:
            sleep(LOOK_S)
        if rules.charter.authority != authority.decode():
            raise ConfigError("The trustees have agreed to another change first. Repeat this command.")
    say(f"{folder.name} is the host of {config.run_id} from now on.")
    if running_join(folder) is not None:
        end_command(folder)
    install_succession(folder / folder.name, rules.charters)
    (folder / TICKETS).mkdir(exist_ok=True)
    for seat in rules.charter.seats:
        if seat.name != folder.name:
            (folder / TICKETS / seat.name).touch()
    _replace_owner(training)


def _replace_owner(training: Training) -> None:
    """Each step can be repeated, so a crash in between costs only the same command again."""
    folder = training.folder
    (folder / "owner").mkdir(mode=0o700, exist_ok=True)
    for name in ("owner.key", "ca.pem"):
        (folder / "owner" / name).unlink(missing_ok=True)
        (folder / "owner" / name).hardlink_to(folder / NEXT_OWNER / name)
    training.save()
    for name in ("owner.key", "ca.pem"):
        (folder / NEXT_OWNER / name).unlink()
    (folder / NEXT_OWNER).rmdir()
