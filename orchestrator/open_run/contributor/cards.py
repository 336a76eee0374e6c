"""A machine with several cards takes a seat for each of them, under one account.

The user's command keeps the first card, and starts a command like itself for each further one. They divide the main
memory, the uplink and the owner's limits equally. A command finds its share in its environment, also after a restart.
"""

from __future__ import annotations

import contextlib
import os
import re
import socket
import subprocess
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import psutil
from pydantic import TypeAdapter

from actors.participant.storage.state_dir import joined_folder
from actors.transport.security.identity import Identity
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.environment.arguments.secret_arguments import conceal
from orchestrator.environment.output.files import write_atomic
from orchestrator.open_run.admission.messages import Terms
from orchestrator.open_run.contributor.account import Account
from orchestrator.open_run.contributor.minimums import Machine, disk_room, fitting_settings
from orchestrator.run.local.join_lock import FURTHER_SEAT, present_joins
from orchestrator.tickets.joining.background import PROGRAM, STARTED_AGAIN
from sharding.measurement.card_lists import CUDA, card_id, card_variable, complete_lists, only_card

VISIBLE = CUDA
SHARE = "TESSERA_SHARE"
SEAT = "TESSERA_SEAT"
"""The variable with what follows the account's name in the name of a further command's folder."""
STARTED_CARDS = "TESSERA_STARTED_CARDS"
"""The variable with the ids of the processes that this command has started."""
CARD_FILE = "card"
LEAVING_S = 600.0
MAX_SEATS = 4096


@dataclass(frozen=True)
class Share:
    """What each command gets of its machine."""

    seats: int
    memory: int
    up_mbps: float
    down_mbps: float = 0.0

    def of(self, machine: Machine) -> Machine:
        """Return the machine as one command may use it."""
        free = replace(machine.free, machine=min(machine.free.machine, self.memory))
        return replace(machine, free=free, up_mbps=self.up_mbps, down_mbps=self.down_mbps)

    def limits(self, owners: RunConfig) -> list[str]:
        """Return the settings that divide the owner's limits."""
        values = {"up_mbps": owners.limits.up_mbps, "gb_per_day": owners.limits.gb_per_day}
        return [f"limits.{name}={value / self.seats}" for name, value in values.items() if value]


_SHARE = TypeAdapter(Share)


def own_share() -> Share | None:
    """Return this command's share; None if it has the machine for itself."""
    return _SHARE.validate_json(os.environ[SHARE]) if SHARE in os.environ else None


def equal_share(machine: Machine, seats: int) -> Share:
    """Return one of this many shares."""
    return Share(seats, machine.free.machine // seats, machine.up_mbps / seats, machine.down_mbps / seats)


def with_card(machine: Machine, card: int) -> Machine:
    """Return the machine with only one of its cards."""
    return replace(machine, free=replace(machine.free, gpus=(machine.free.gpus[card],)))


def usable_cards(config: RunConfig, terms: Terms, machine: Machine, settings: Sequence[str]) -> tuple[list[int], str]:
    """Return the places of the cards that get a seat, and what keeps the others out."""
    ranked = sorted(range(len(machine.free.gpus)), key=lambda card: -machine.free.gpus[card])
    limit = ""
    for seats in range(len(ranked), 1, -1):
        last = equal_share(machine, seats).of(with_card(machine, ranked[seats - 1]))
        if seats > (config.limits.cards or seats):
            limit = "limits.cards"
        elif fitting_settings(config, last, settings) is None:
            limit = "its memory"
        elif 0 < last.up_mbps < terms.min_up_mbps:
            limit = "its uplink"
        elif 0 < last.down_mbps < terms.min_up_mbps:
            limit = "its downlink"
        elif seats * terms.disk_gb * 1e9 > disk_room(config):
            limit = "its disk"
        else:
            return sorted(ranked[:seats]), limit
    return ranked[:1], limit


def start_cards(folder: Path, cards: Sequence[int], share: Share, arguments: Sequence[str]) -> None:
    """Keep the first of these cards, and start `tessera join` with these arguments for each other one."""
    complete_lists()
    if not os.environ.get(VISIBLE):
        os.environ["CUDA_DEVICE_ORDER"] = "PCI_BUS_ID"  # the order in which the driver has listed them
    first, *others = map(card_id, cards)
    os.environ.update(only_card(first) | {SHARE: _SHARE.dump_json(share).decode()})
    note_card(folder)
    inherited = {name: value for name, value in os.environ.items() if name != STARTED_AGAIN}
    command, hidden = conceal([*PROGRAM, "join", *arguments])
    started = []
    for card in others:
        with (folder / f"join{_seat_of(card)}.log").open("ab") as log:
            process = subprocess.Popen(
                command,
                env=inherited | hidden | only_card(card) | {SEAT: _seat_of(card)},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,  # or Ctrl+C would reach it twice, which ends it without its work
            )
        started.append(str(process.pid))
    os.environ[STARTED_CARDS] = " ".join(started)


def end_cards() -> None:
    """Let the commands of the further cards finish their work and leave."""
    if not (started := os.environ.pop(STARTED_CARDS, "").split()):
        return
    children = [child for child in psutil.Process().children() if str(child.pid) in started]
    for child in children:
        with contextlib.suppress(psutil.Error):
            child.terminate()
    with contextlib.suppress(KeyboardInterrupt):
        psutil.wait_procs(children, LEAVING_S)


def _seat_of(card: str) -> str:
    return "-card" + re.sub(r"\W", "", card)[:12]


def note_card(folder: Path) -> None:
    """Tell later commands which card the command of this folder has."""
    write_atomic(folder / CARD_FILE, card_id(0))


def own_seat(run_id: str, *, is_restarted: bool) -> str:
    """Return what sets this command apart on its machine, or in its job. Raises ConfigError if one has its card."""
    if is_restarted:
        return os.environ.get(SEAT, "")
    others = [other for other in present_joins(run_id) if not other.elsewhere and (other.folder / CARD_FILE).exists()]
    for other in others:
        if (other.folder / CARD_FILE).read_text() == card_id(0):
            raise ConfigError(
                f"{other.sentence} `tessera leave {run_id} {other.folder.name}` ends that command. A further one needs "
                f"a GPU of its own, as with {card_variable()}=1."
            )
    return os.environ.setdefault(SEAT, _seat_of(card_id(0))) if others else os.environ.get(SEAT, "")


def further_seats(seat: str) -> Iterator[str]:
    """Yield the seats to try if a machine or job with the same home folder has this one."""
    for number in range(2, MAX_SEATS + 1):
        yield f"{seat}{FURTHER_SEAT}{number}"


def seat_folder(run_id: str, account: Account, seat: str) -> Path:
    """Return the folder of a command."""
    return joined_folder(run_id, account.name + seat)


def seat_key(account: Account, owner: str, seat: str) -> Identity:
    """Return the key by which doors know a seat. A copy of its folder, as in a cloned container, gets another one."""
    folder = account.identity.folder / "machines" / (owner[:16] + seat)
    place = os.fsencode(f"{socket.gethostname()} {folder.resolve()}").hex()
    made_at = folder / "place"
    if made_at.exists() and made_at.read_text() != place:
        (folder / "identity.key").unlink(missing_ok=True)
    key = Identity.load_or_create(folder)
    write_atomic(made_at, place)
    return key
