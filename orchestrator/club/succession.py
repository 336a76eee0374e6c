"""`tessera host --take-over`: a member becomes the host, with the consent of the trustees or of the host before her."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from actors.messaging.gossip_driver import read_saved
from actors.participant.storage.state_dir import NOTICE
from actors.transport.security.identity import Owner, chain_as_der
from actors.transport.security.vouchers import Voucher
from checkpoint import mailbox
from checkpoint.storage.atomic_file import atomic_write
from checkpoint.storage.file_lock import FileLock
from checkpoint.storage.user_folders import checked_name
from orchestrator.club.duties import Duties
from orchestrator.club.folder.club_folder import ClubFolder, club_named
from orchestrator.club.folder.host_record import FILE, REVOKED, TICKETS, Training
from orchestrator.club.folder.moved_relay import MovedRelay
from orchestrator.club.folder.settings import asked_settings, is_in_recipe
from orchestrator.club.folder.start import end_command
from orchestrator.club.folder.stored_state import COMMAND
from orchestrator.club.formats.charters import install_succession
from orchestrator.club.formats.tickets import HOSTED
from orchestrator.club.log.head import stored_head
from orchestrator.club.network.port import bound_host, with_port
from orchestrator.club.people.governance import Governance, new_host_warning
from orchestrator.club.system import SYSTEM, System
from orchestrator.config.decided import SOURCE
from orchestrator.config.given import from_argument
from orchestrator.config.invitation import RunData
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.run.local.join_lock import running_join
from orchestrator.tickets.joining.clock import logging_failures
from orchestrator.tickets.ticket import Ticket

NEXT_OWNER = "next.owner"
"""The folder with the authority that a member has proposed. It becomes `owner` once that member is the host."""
MODEL = "model.json"
"""The file in a successor's folder that says where the base model is, as `tessera join` has named it."""
LOCK = "take-over.lock"
LOOK_S = 1.0
OF_THE_CLUB = ("model.", "layout.", "checkpoint.keepers", "data.tokenizer")
"""The settings that a successor gets from the club, whatever her config file says. No version can change them."""
_OF_A_CUT = (
    "layout.stages",
    "layout.layers_per_stage",
    "layout.majority_cuts",
    "layout.max_model_share",
    "checkpoint.keepers",
)


def is_succeeded(training: Training) -> bool:
    """Whether another member has become the host of a club that this machine has hosted. Raises ValueError."""
    club = ClubFolder.at(training.folder)
    if club is None or not club.notice.charters:
        return False
    return club.state().charter.authority != training.owner().ca_pem.decode()


def own_ticket(training: Training) -> Ticket:
    """Return what a host's machine has in place of a ticket when it takes part as a guest. Raises OSError."""
    charter = club_named(f"{training.run_id}/{training.name}").state().charter
    addresses = tuple((charter.host, address) for address in charter.contacts)
    authority = chain_as_der(training.identity().ca_path.read_bytes())
    return Ticket(training.run_id, training.name, HOSTED, RunData("", 0, ""), addresses, authority, Voucher(b"", b""))


def inherited_club(run_id: str, name: str = "", *, takes_over: bool = False) -> ClubFolder | None:
    """Return the club that this machine takes over or has taken over, if any. Raises ValueError."""
    clubs = [one for one in ClubFolder.all(run_id) if name in ("", one.folder.name) and one.notice.charters]
    hosted = [one for one in clubs if (one.folder / FILE).exists()]
    # A founder who has taken her club back has the model's file, as any successor.
    inherited = [
        one for one in hosted if one.notice.charters[0].host != one.folder.name or (one.folder / MODEL).exists()
    ]
    if not takes_over:
        return inherited[0] if len(hosted) == len(inherited) == 1 else None
    found = inherited or [one for one in clubs if one not in hosted] or hosted
    if len({one.notice.charters[0].digest for one in found}) > 1:
        yours = " or ".join(one.folder.name for one in found)
        raise ConfigError(f"This machine is in several clubs called {run_id}. Choose one with --name {yours}.")
    return next(iter(found), None)


def inherited_settings(club: ClubFolder) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return what a successor's config begins with, and what the club sets in place of her file. Raises OSError."""
    settings = club.notice.settings
    fixed = {key: value for key, value in settings.items() if key.startswith(OF_THE_CLUB)}
    if layers := settings.get("layout.layers_per_stage"):  # a notice may leave it out, and a host has another default
        fixed["layout.stages"] = len(layers)
    fixed |= {key: settings.get(key, "") for key in SOURCE} | _own_model(club)
    recipe = {key: value for key, value in club.notice.recipe.items() if is_in_recipe(key, value)}
    url = settings.get("checkpoint.url") or settings.get("checkpoint.resume")
    fixed |= {"checkpoint.url": url} if url and not settings.get("checkpoint.keepers") else {}
    return {key: value for key, value in recipe.items() if not key.startswith(OF_THE_CLUB)}, fixed


def recorded_cut(club: ClubFolder) -> dict[str, Any]:
    """Return the cut in a successor's record. A repeated command asks for it, whichever cut the labs have by now."""
    record = None if club.notice.labs is None else Training.find(club.name)
    return {} if record is None else {key: record.asked[key] for key in _OF_A_CUT if key in record.asked}


def with_inherited(training: Training, asked: Mapping[str, Any]) -> Training:
    """Return the record in which those of a command's settings that the club has given it count as asked before.

    A founder who repeats `--take-over` after she has restored a backup has the record of her first command again.
    """
    club = ClubFolder.at(training.folder)
    recipe, fixed = ({}, {}) if club is None else inherited_settings(club)
    head = stored_head(training.folder)
    if head is not None and head.state.later_cuts is not None:  # the notice has them only after a switch
        fixed |= head.state.later_cuts.settings
    same = {key: value for key, value in (recipe | fixed).items() if key in training.asked and asked.get(key) == value}
    return replace(training, asked=training.asked | same)


def _own_model(club: ClubFolder) -> dict[str, Any]:
    with contextlib.suppress(OSError, ValueError):
        return dict(json.loads((club.folder / MODEL).read_bytes()))
    with contextlib.suppress(OSError, ValueError, TypeError):
        given = map(from_argument, json.loads((club.folder / COMMAND).read_bytes())[2:])
        return {key: value for one in given for key, value in one.items() if key == "model.pretrained"}
    return {}


def take_over(
    config: RunConfig,
    port: int,
    address: str,
    relay: str,
    say: Callable[[str], None],
    sleep: Callable[[float], None] | None = None,
    system: System = SYSTEM,
    name: str = "",
) -> None:
    """Propose this machine as the host, wait for consent without a limit, and make its folder that of a host.

    The port is open meanwhile, so that the trustees reach this machine without the host. A `tessera join` here may
    go on, and is ended at the end. Raises ValueError, OSError, and ConfigError if the request ends without success.

    Args:
        config: of her command.
        port: and the next two, as in `HostOptions`.
        address: see `port`.
        relay: see `port`.
        say: tells her.
        sleep: waits, in place of the system's clock.
        system: of this machine.
        name: hers, if this machine is in several clubs of that id.
    """
    club = inherited_club(config.run_id, name, takes_over=True) or club_named(config.run_id)
    folder = club.folder
    with only_take_over(folder):
        known = Training.find(club.name)
        if known is not None and not is_succeeded(known):
            return
        training = with_port(Training(config.run_id, folder.name), config.mesh, port, address, relay)
        authority = Owner.load_or_create(folder / NEXT_OWNER).ca_pem
        with system.opened_port(training, config.mesh, say) as contacts:
            training = replace(training, contacts=contacts, asked=asked_settings(config))
            if Governance(club).charter.authority != authority.decode():
                lobby = system.lobby(training, bound_host(training, config.mesh), (folder / NOTICE).read_bytes(), ())
                with lobby:
                    _await_consent(club, authority, contacts, say, sleep or system.clock.sleep, system)
        say(f"{folder.name} is the host of {config.run_id} from now on.")
        if running_join(folder) is not None:
            end_command(folder, system.clock)
        make_host(club, training, config)


@contextlib.contextmanager
def only_take_over(folder: Path) -> Iterator[None]:
    """Two commands would share the proposed authority, which the first one to finish moves away."""
    lock = FileLock(folder / LOCK)
    if not lock.acquire():
        raise ConfigError("Another `tessera host --take-over` runs on this machine. Let it go on, or end it first.")
    try:
        yield
    finally:
        lock.release(delete=True)


def make_host(club: ClubFolder, training: Training, config: RunConfig) -> None:
    """Make the folder of a member that the log names as the host that of a host. Raises ValueError, OSError."""
    folder = club.folder
    charters = club.state().charters
    install_succession(folder / folder.name, charters)
    for part, seats in ((TICKETS, charters[-1].seats), (REVOKED, charters[-1].removed)):
        (folder / part).mkdir(exist_ok=True)
        for seat in (one for one in seats if one.name != folder.name):
            (folder / part / checked_name(seat.name, "A member's name", is_person=True)).touch()
    with atomic_write(folder / MODEL) as file:
        file.write(json.dumps({"model.pretrained": config.model.pretrained}).encode())
    _replace_owner(training)


def known_addresses(club: ClubFolder) -> list[str]:
    """Return where the host of the club's last run, and its other members, have listened."""
    saved = read_saved(club.folder / club.folder.name).addresses
    known = [*club.notice.contacts, *(one.removeprefix("tcp:") for one in saved)]
    return list(MovedRelay.read(club.folder).applied_to(known))


def _await_consent(
    club: ClubFolder,
    authority: bytes,
    contacts: tuple[str, ...],
    say: Callable[[str], None],
    sleep: Callable[[float], None],
    system: System,
) -> None:
    look = logging_failures(Duties(club, say, None, system.clock, system.network).look, "duties")
    addresses = known_addresses(club)

    def follow_log() -> None:
        if running_join(club.folder) is None:  # else that command orders the log
            look(addresses, is_paced=True)
        sleep(LOOK_S)

    rules = Governance(club)
    proposal = rules.with_own_host(authority, contacts)
    intention = rules.intention_of(proposal)
    if rules.is_being_withdrawn(intention):
        # The trustees may have agreed first, and no other command may be running here that would hear of it.
        say("You have withdrawn this request. This command waits for enough trustees, and asks again if it has to.")
        while (rules := Governance(club)).is_being_withdrawn(intention):
            follow_log()
        if rules.charter.authority == authority.decode():
            return
        proposal = rules.with_own_host(authority, contacts)
    since = rules.log.state.entry
    if warning := new_host_warning(rules.log.state):
        say(f"{warning} To let it finish first, take your request back with `tessera trustee withdraw`.")
    if missing := rules.propose(proposal):
        say(
            f"{rules.charter.host}, or {missing} more of the trustees, have to run `tessera trustee approve`. Tell "
            f"them the code {proposal.code} by phone. If the host was the only one with an open port, they first add "
            f"--address {contacts[0]} to their `tessera join`. This command waits for them."
        )
    while (state := club.state()).charter.authority != authority.decode():
        settled = state.outcome(intention.digest)
        if settled is not None and settled.entry > since:
            raise ConfigError(f"{club.folder.name} does not become the host. {settled.problem}".strip())
        if state.has_cuts:
            Governance(club).withdraw(intention)  # the trustees could not agree to it any more
            raise ConfigError("The trustees have approved several cuts, which a host signs. Repeat this command.")
        if state.entry > since + mailbox.LIFETIME:
            raise ConfigError("The request has waited too long. Repeat this command.")
        follow_log()


def _replace_owner(training: Training) -> None:
    """Each step can be repeated, so a crash in between costs only the same command again."""
    folder = training.folder
    (folder / "owner").mkdir(mode=0o700, exist_ok=True)
    for name in ("owner.key", "ca.pem"):
        with atomic_write(folder / "owner" / name) as file:
            file.write((folder / NEXT_OWNER / name).read_bytes())
    training.save()
    for name in ("owner.key", "ca.pem"):
        (folder / NEXT_OWNER / name).unlink()
    (folder / NEXT_OWNER).rmdir()
