"""The door of a founding site: connects port, queue and files to the run that the site's driver watches."""

from __future__ import annotations

import contextlib
import hashlib
import logging
import re
import socket
import threading
import time
from collections import ChainMap, deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple

from actors.interface.listen_address import AUTO
from actors.interface.status import MeshStatus, ParticipantStatus
from actors.membership.state.statements import revocation
from actors.participant.storage.state_dir import DOOR, owner_folder_at
from actors.steps.consensus.contributors import MachineName, public_name
from actors.transport.connections.address import is_loopback, join_address, split_address, split_optional_port
from actors.transport.connections.sockets import lan_host
from actors.transport.connections.version import PROTOCOL
from actors.transport.security.identity import Identity, Owner, authority_id, chain_as_der
from actors.transport.security.vouchers import Delegate, Voucher
from orchestrator.config.invitation import RunData
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.data.config import NO_CORPUS
from orchestrator.data.stored.source_digest import unchecked_sources
from orchestrator.environment.installation.versions import VERSION
from orchestrator.environment.output.shareable import shareable
from orchestrator.open_run.admission import preflight
from orchestrator.open_run.admission.accounts import account_check
from orchestrator.open_run.admission.bans import BanList
from orchestrator.open_run.admission.client import is_conclusive
from orchestrator.open_run.admission.door import (
    CLEARLY_FASTER,
    MAX_WAITING,
    Admitted,
    Applicant,
    Door,
    Queued,
    Refused,
    account_id,
    ask_again_s,
    folded,
)
from orchestrator.open_run.admission.files import DoorFiles, DoorNote, OwnerFiles
from orchestrator.open_run.admission.line import PublicLine
from orchestrator.open_run.admission.look_alikes import skeletons
from orchestrator.open_run.admission.messages import ANSWER, ENDED, Answer, Request, Terms, frame, name_error
from orchestrator.open_run.admission.port import DoorPort
from orchestrator.open_run.admission.seating import Seating
from orchestrator.open_run.public_page.costs import joining_costs
from orchestrator.open_run.public_page.credit import CreditWatch
from orchestrator.open_run.public_page.folder import readers_url
from orchestrator.open_run.public_page.run_state import RunState
from orchestrator.run.participants.report import report_folder
from orchestrator.run.participants.run_settings import shared_settings_of
from orchestrator.tickets.guest_store import shared_service
from orchestrator.tickets.site_tickets import checked_roster
from orchestrator.tickets.ticket import Ticket, reachable_addresses

log = logging.getLogger("tessera.door")
TICKET_DAYS = 30
"""The owner's driver renews the tickets of members."""
FAREWELL_S = 15.0
"""A contributor's command asks for its credit once its participant has ended, which takes it a few seconds."""
SAVE_S = 5.0
REVOCATIONS_PER_LOOK = 500
"""A resume repeats the revocations of months, and a participant answers no probe while it checks their signatures."""
CONVICTED = "convicted"
"""Marks a ban that a pardon lifts."""
_RESERVED = re.compile(rf"{DOOR}[0-9lo]*(_.+-[0-9lo]+-[0-9a-flo]{{4}})?|founders")
"""The skeletons of the names of doors, of contributors' machines and of the founders' row. 0 is o, and 1 is l."""

RECENT_S = 300.0
"""A reading outweighs lower ones for this long."""
MAX_SENT = 64


@dataclass(frozen=True)
class DoorNews:
    """What a public page shows of a door."""

    waiting: int
    """The machines in this site's queue."""
    line: str
    """The open line, at the owner's site; otherwise empty."""


class DoorService:
    """Answers strangers while `opened` lasts. Raises ConfigError if this site's files or settings cannot be used.

    The driver calls `begin` when it has launched its participants, and then `look` with each status. Requests come from
    the thread of the port. A disk that fails is logged, and ends nothing.
    """

    def __init__(self, config: RunConfig, say: Callable[[str], None], clock: Callable[[], float] = time.time) -> None:
        self._config = config
        self._say = say
        self._clock = clock
        self._check_account = account_check(config.public.accounts, self._warn)
        owner = owner_folder_at(config.site, config.run_id)
        is_owner = config.site.starts_all or (owner / "owner.key").exists()
        self._owner = Owner.load_or_create(owner) if is_owner else None
        self._owner_files = OwnerFiles(owner)
        self._files = DoorFiles(_door_folder(config, self._owner))
        self._delegate = Delegate(self._files.folder, config.run_id)
        self._key = Identity.load_or_create(self._files.folder)
        self._certificates = {
            "door": chain_as_der(self._key.cert_path.read_bytes()).hex(),
            "authority": chain_as_der(self._delegate.ca_pem).hex(),
        }
        self._owner_key = authority_id(self._delegate.ca_pem)
        self._state = self._files.load()
        self._ban_list = BanList(self._files.bans.path, self._warn)
        self._bans = self._ban_list.read(self._state.names)
        self._run_state = RunState()
        self._page = readers_url(config.public.page, config.public.url)
        self.credit = CreditWatch(config.run_id, self._owner_key, config.public.page, report_folder(config))
        self._revoked = set(map(folded, self._files.revoked.read()))
        self._founders: set[str] = set()
        """The `folded` names of all founders that the run has shown."""
        self._founder_skeletons: set[str] = set()
        self._seating: Seating | None = None
        self._links = LinkReadings()
        self._port: DoorPort | None = None
        self._lock = threading.Lock()
        self._door: Door | None = None
        self._status: MeshStatus | None = None
        self._start = ""
        self._terms: Terms | None = None
        self._saved_at = 0.0
        self._is_finished = False
        self._told_credit: dict[str, int] = {}
        """What each account with credit has heard since the run has ended."""
        self.is_public = False
        """Whether other machines can reach the door, and so must reach the founders, too."""

    @contextlib.contextmanager
    def opened(self) -> Iterator[None]:
        """Listen while the block lasts. Before, tell the lab what would keep strangers away."""
        host, port = split_address(self._config.public.listen)
        host = _bound_host(self._config) if host == AUTO else host
        self.is_public = not is_loopback(host)
        with contextlib.ExitStack() as stack:
            try:
                self._port = stack.enter_context(DoorPort(host, port, self._respond))
            except OSError as error:
                raise ConfigError(
                    f"The admission server cannot listen at {join_address(host, port)}: {error.strerror or error}. "
                    "Choose another address with public.listen."
                ) from None
            if self._owner is not None:
                self._announce(host, self._port.port)
            stack.callback(self._save)
            stack.enter_context(self.credit.following())
            yield

    def await_farewells(self) -> None:
        """The run has ended. Stay until the machines that have worked have heard their final credit, or time is up."""
        deadline = time.monotonic() + FAREWELL_S
        self.credit.count_newest()
        while self._lacks_news() and time.monotonic() < deadline:
            time.sleep(0.2)

    def _lacks_news(self) -> bool:
        rows = self.credit.leaderboard.rows
        present = {seat.account for seat in self._status.contributors} if self._status else set()
        with self._lock:
            return any(key in rows and self._told_credit.get(key) != rows[key].credit for key in present)

    def _announce(self, host: str, port: int) -> None:
        """Check the run as a stranger would meet it, and leave what `tessera ticket --public` needs."""
        config = self._config
        doors = _addresses(config, host, port)
        warnings = preflight.page_warnings(config) + preflight.founder_warnings(config, doors)
        warnings += preflight.data_warnings(config)
        own = join_address({"0.0.0.0": "127.0.0.1", "::": "::1"}.get(host, host), port)
        self._owner_files.doors.write(dict.fromkeys(doors, ""))
        self._owner_files.write_note(DoorNote(socket.gethostname(), own, self._page, tuple(warnings)))
        if self.is_public or config.mesh.profile != "local":  # a trial on one machine is no mistake
            warnings = preflight.door_warnings(doors) + warnings
        for warning in warnings + preflight.site_warnings(self._page, is_written=False, run_id=config.run_id):
            self._say(f"Warning: {warning}")

    def _warn(self, problem: str) -> None:
        log.warning("%s", problem)
        self._say(problem)

    def begin(self, config: RunConfig, founders: list[str]) -> None:
        """Take the config with which the participants have started, and the peer ids of the run's founders."""
        timeline = config.checkpoint.first_timeline
        start = hashlib.blake2b(" ".join([str(timeline), *sorted(founders)]).encode(), digest_size=8).hexdigest()
        costs = joining_costs(config)
        terms = Terms(
            settings=contributors_settings(config, self._say),
            data=(config.data.fingerprint, config.model.vocab_size, config.data.tokenizer_hash),
            adapts=config.local.dtype == "auto",
            min_up_mbps=config.public.min_up_mbps,
            min_tflops=config.public.min_tflops,
            gb_per_day=costs.gb_per_day,
            memory_gib=costs.memory_gib,
            card_gib=costs.card_gib,
            disk_gb=costs.disk_gb,
            disk_gb_per_day=costs.disk_gb_per_day,
            assumed_up_mbps=costs.up_mbps,
        )
        with self._lock:
            state = self._state if self._door is None else self._door.state
            self._door = Door(self._clock(), self._delegate.name, timeline, start, state)
            self._config = config
            self._seating = Seating(config)
            self._start = start
            self._terms = terms
            self._status = None
            self._run_state = RunState()

    def look(self, status: MeshStatus) -> list[bytes]:
        """Take the state of the run; return the revocations that the driver has to give its participants."""
        revoked = set(status.revoked)
        self._run_state.take_status(self._clock(), status)
        for founder in _founders(status):
            if folded(founder.name) not in self._founders:
                self._founders.add(folded(founder.name))
                self._founder_skeletons |= skeletons(founder.name)
        try:
            revoked |= self._owner_files.revoked.read().keys() if self._owner is not None else set()
            with self._lock:
                self._note_bans(status, revoked)
        except OSError as error:
            log.warning("The admission server cannot keep its bans: %s", error)
        with self._lock:
            self._status = status
            if self._door is not None and self._seating is not None:
                for machine in status.contributors:
                    self._door.reserve(public_name(machine.name), machine.account)
                self._seating.review(self._door, self._clock(), status, self._bans)
        if self._clock() >= self._saved_at + SAVE_S:
            self._save()
        if self._owner is None:
            return []
        # A conviction removes one machine. The others of its account stay until they need a door again.
        expelled = {account for account, remark in self._bans.items() if not remark.endswith(CONVICTED)}
        machines = {one.name for one in status.contributors if one.account in expelled}
        due = sorted((revoked | machines) - set(status.revoked), key=lambda name: (name not in machines, name))
        return [revocation(status.run_id, name, self._owner.sign) for name in due[:REVOCATIONS_PER_LOOK]]

    def _accounts_named(self, names: set[str], status: MeshStatus) -> dict[str, str]:
        """Return account -> public name, for those who work, have worked or wait under these `folded` names."""
        found = [(machine.account, public_name(machine.name)) for machine in status.contributors]
        if self._door is not None:
            found += [(self._door.account_named(name), name) for name in names]
            if unreserved := names - self._revoked - self._door.names.keys():
                found += self._door.waiting_as(unreserved).items()
        return {account: name for account, name in found if account and folded(name) in names}

    def _note_bans(self, status: MeshStatus, revoked: set[str]) -> None:
        """Ban the accounts of convicted machines and of revoked names, and lift the ban after a pardon."""
        members = {folded(public_name(machine.name)): machine.account for machine in status.contributors}
        admitted = self._state.names if self._door is None else self._door.names
        bans = self._ban_list.read(ChainMap(admitted, members))
        before = dict(bans)
        names = {folded(public_name(name)) for name in revoked}
        convicted = {one.account: public_name(one.name) for one in status.contributors if one.is_convicted}
        if self._status is not None and status.committed_view >= self._status.committed_view:
            for one in self._status.contributors:
                if one.is_convicted and one.account not in convicted and bans.get(one.account, "").endswith(CONVICTED):
                    del bans[one.account]
        for account, name in convicted.items():
            bans.setdefault(account, f"{name} {CONVICTED}")
        for account, name in self._accounts_named(names, status).items():
            if bans.get(account, CONVICTED).endswith(CONVICTED):  # a remark of the lab's stays
                bans[account] = f"{name} revoked"
        self._bans = bans
        known = self._revoked | self._founders  # the next start has founders of the same names
        lasting = {name for name in revoked if MachineName.parse(name) is None and folded(name) not in known}
        self._revoked |= set(map(folded, lasting))
        if bans != before:
            self._ban_list.write(bans)
        if lasting:
            self._files.revoked.add(sorted(lasting))
            if self._owner is not None:
                self._owner_files.revoked.add(sorted(lasting))

    @property
    def news(self) -> DoorNews:
        """What a public page shows."""
        line = None
        with contextlib.suppress(ConfigError, OSError):  # `tessera ticket --public` says what is wrong with it
            line = self._owner_files.open_line() if self._owner is not None else None
        return DoorNews(self._door.waiting if self._door is not None else 0, line.encode() if line else "")

    def finish(self) -> None:
        """The run is complete. Stay until those in the queue have asked once more, or they would wait for weeks."""
        self._is_finished = True
        if self._door is not None and self._door.waiting:
            time.sleep(ask_again_s(self._door.waiting) + 2)

    def _save(self) -> None:
        self._saved_at = self._clock()
        with self._lock:
            if self._door is None or not self._door.changed:
                return
            try:
                self._files.save(self._door.state)
                self._door.changed = False
            except OSError as error:
                log.warning("The admission server cannot save its queue: %s", error)

    # Requests

    def _respond(self, request: Request, source: str, mbps: float, down_mbps: float = 0.0) -> bytes:
        with self._lock:
            if mbps:
                down_mbps = self._links.note(self._clock(), request, source, mbps, down_mbps)
            answer = self.answer(request, source)
        known = {
            "nonce": request.nonce,
            "start": self._start,
            "up_mbps": mbps,
            "down_mbps": down_mbps,
            **self._certificates,
        }
        body = answer.model_copy(update=known).model_dump_json(exclude_defaults=True).encode()
        return frame(body, self._key.sign(ANSWER + body))

    def answer(self, request: Request, source: str) -> Answer:
        """Return the answer to a request that its account has signed."""
        leaderboard = self.credit.leaderboard
        row = leaderboard.rows.get(account_id(request.key))
        is_unknown = row is None and leaderboard.ranked > len(leaderboard.rows)  # the page may omit her row
        state = "finished" if self._is_finished else self._run_state.at(self._clock())[0]
        if row is not None and request.wants == "news" and state in ENDED:
            self._told_credit[row.account] = row.credit
        news = {
            "page": self._page,
            "credit": row.credit if row else 0,
            "rank": row.rank if row else 0,
            "ranked": 0 if is_unknown else leaderboard.ranked,
            "state": state,
        }
        return self._verdict(request, source).model_copy(update=news)

    def _verdict(self, request: Request, source: str) -> Answer:
        status = self._status
        if self._is_finished:
            return Answer(finished=True)
        if self._door is None or self._terms is None or status is None or not status.has_begun:
            return Answer(refusal="the run is starting")
        up_mbps, down_mbps = self._links.of(request)
        applicant = Applicant(
            account_id(request.key),
            request.machine,
            request.name,
            source,
            request.tflops,
            _usable_mbps(up_mbps, request.limit_mbps, self._door.needed_mbps),
            _usable_mbps(down_mbps, request.down_limit_mbps, self._door.needed_mbps),
        )
        if refusal := self._refusal(request, applicant, self._door, status):
            return Answer(refusal=refusal, final=True)
        terms = self._terms
        if request.wants != "ticket":
            return Answer(
                terms=terms if request.wants == "terms" else None, dismissal=self._door.dismissal_of(applicant)
            )
        match self._door.ask(self._clock(), applicant):
            case Refused(reason, final):
                return Answer(refusal=reason, final=final, needed_mbps=self._door.needed_mbps)
            case Queued(place, wait_s):
                return Answer(place=place, wait_s=wait_s)
            case Admitted(name):
                return self._ticket(applicant, name, terms, status)

    def _refusal(self, request: Request, applicant: Applicant, door: Door, status: MeshStatus) -> str:
        """Return why a machine can never take part; empty if it may."""
        if request.level != PROTOCOL:
            return f"it runs Tessera {VERSION} (protocol {PROTOCOL}). Install that version, and repeat the command"
        if wrong := name_error(request.name):
            return wrong
        if any(form in self._founder_skeletons or _RESERVED.fullmatch(form) for form in skeletons(request.name)):
            return f"{request.name} names a part of the run itself. Choose another --name"  # a ban would hit that, too
        try:
            line = PublicLine.decode(request.line)
        except ConfigError:
            return "this line is damaged"
        if (line.owner, line.run_id) != (self._owner_key, status.run_id):
            return "this line is for another run"
        name = folded(request.name)
        if applicant.account in self._bans or name in self._revoked or name in self._ban_list.names:
            is_convicted = self._bans.get(applicant.account, "").endswith(CONVICTED)
            return "a machine of this account has sent wrong work" if is_convicted else "its owner has banned this name"
        if line.revoked_as in self._revoked and not door.knows(applicant):
            return "its owner has closed this line. The run's page may have a new one"
        if request.wants == "terms" and (taken := door.name_refusal(applicant)):
            return taken  # before she waits for her machine to be measured
        return self._check_account(request.name, request.key)

    def _ticket(self, applicant: Applicant, name: str, terms: Terms, status: MeshStatus) -> Answer:
        try:
            addresses = reachable_addresses(replace(status, participants=_founders(status)), {})
        except ConfigError:
            return Answer(refusal="no founder of the run is ready yet")
        key = bytes.fromhex(applicant.machine)
        issued = self._delegate.issue(key, name, status.run_id, TICKET_DAYS, levels=1, group=applicant.account)
        ticket = Ticket(
            status.run_id,
            name,
            terms.settings,
            RunData(*terms.data),
            addresses,
            chain_as_der(self._delegate.ca_pem),
            Voucher(chain_as_der(issued), b""),
            status.view_decision,
            shared_service(terms.settings),
            adapts=terms.adapts,
        )
        return Answer(ticket=ticket.encode())


def _usable_mbps(measured: float, limit: float, needed: float) -> float:
    """Return what a command has of a link; 0 if that is not known. Its own word can only count against it."""
    if measured:
        return min(measured, limit or measured)
    return limit if limit < needed else 0.0


def _founders(status: MeshStatus) -> tuple[ParticipantStatus, ...]:
    contributors = {one.name for one in status.contributors} | set(status.without_stage)
    return tuple(one for one in status.participants if one.name not in contributors and not MachineName.parse(one.name))


def contributors_settings(config: RunConfig, say: Callable[[str], None]) -> dict[str, Any]:
    """Return the settings in a contributor's ticket. It reads the data itself only if it can check each block."""
    settings = shared_settings_of(config)
    is_shared = settings.get("data.source") != NO_CORPUS
    secret = {key for key, value in settings.items() if "://" in str(value) and shareable(value) != value}
    has_secret = any(key.startswith("data.") for key in secret)
    unchecked = [name for name in unchecked_sources(config.data) if "://" in name] if is_shared else []
    if is_shared and has_secret:
        say("Only founders read the data, since its URL has credentials.")
    elif unchecked:
        say(
            f"Only founders read {shareable(unchecked[0])}, since contributors could not check its blocks. The shards "
            "of `tessera tokenize` have hashes for that."
        )
    settings = {key: value for key, value in settings.items() if key not in secret}
    if has_secret or unchecked:
        settings = {key: value for key, value in settings.items() if key not in ("data.mix", "data.validation")}
        settings["data.source"] = NO_CORPUS
    return settings


def _door_folder(config: RunConfig, owner: Owner | None) -> Path:
    """Return the folder with this site's door key. A site that starts all participants makes it. Raises ConfigError."""
    if config.site.starts_all:
        assert owner is not None
        if not (owner.folder / DOOR).exists():
            Delegate.create(owner, DOOR, config.run_id, owner.folder / DOOR, separate=True)
        return owner.folder / DOOR
    name = min(config.site.names or [member.name for member in checked_roster(config).members])
    if not (folder := config.site.folder / name / DOOR).exists():
        raise ConfigError(f"{config.site.folder} is no invitation to an open run. Invite again with this config.")
    return folder


def _bound_host(config: RunConfig) -> str:
    if config.mesh.listen != AUTO:
        return split_optional_port(config.mesh.listen)[0]
    return "127.0.0.1" if config.mesh.profile == "local" else "0.0.0.0"


def _addresses(config: RunConfig, bound: str, port: int) -> list[str]:
    """Return where strangers find the doors of all founding sites."""
    if config.public.doors:
        return config.public.doors
    if not config.site.starts_all:
        hosts = [split_address(member.address)[0] for member in checked_roster(config).members]
    elif config.mesh.advertise != AUTO and not is_loopback(bound):
        hosts = [split_optional_port(config.mesh.advertise)[0]]
    else:
        hosts = [(lan_host() or "127.0.0.1") if bound in ("0.0.0.0", "::") else bound]
    return [join_address(host, port) for host in dict.fromkeys(hosts)]


# What a door concludes from its measurements of machines' links. Other traffic can only lower a rate.


class _Reading(NamedTuple):
    mbps: float = 0.0
    until: float = 0.0
    """When it stops being recent."""


class LinkReadings:
    """Keeps the best recent rate of each direction, for the machines that were measured last."""

    def __init__(self) -> None:
        self._links: dict[tuple[str, str], list[_Reading]] = {}
        """Account and machine -> its uplink and its downlink."""
        self._sent: deque[tuple[str, _Reading]] = deque(maxlen=MAX_SENT)
        """The newest rates at which the door has sent, each with the receiver's address."""

    def of(self, request: Request) -> tuple[float, float]:
        """Return the Mbit/s up and down of the machine that asks; 0 for what was not measured."""
        up, down = self._links.get((request.key, request.machine), [_Reading()] * 2)
        return up.mbps, down.mbps

    def note(self, now: float, request: Request, source: str, up_mbps: float, down_mbps: float) -> float:
        """Take a measurement, and return the downlink; 0 if the door's own busy uplink may have set that rate."""
        if down_mbps and is_conclusive(request.padding, up_mbps, down_mbps):
            self._sent.append((source, _Reading(down_mbps, now + RECENT_S)))
        to_others = max((one.mbps for to, one in self._sent if to != source and now < one.until), default=0.0)
        is_doubtful = 0 < down_mbps < up_mbps and to_others < CLEARLY_FASTER * down_mbps
        believed_mbps = 0.0 if is_doubtful else down_mbps
        # A short measurement may have seen a burst. It counts only until the next one.
        until = now + RECENT_S if is_conclusive(request.padding, up_mbps, believed_mbps) else now
        rates = (up_mbps, up_mbps if is_doubtful else down_mbps)  # in doubt, the uplink alone decides
        key = (request.key, request.machine)
        known = self._links.pop(key, [_Reading()] * 2)
        self._links[key] = [_better(now, old, _Reading(mbps, until)) for old, mbps in zip(known, rates, strict=True)]
        if len(self._links) > MAX_WAITING:
            del self._links[next(iter(self._links))]
        return believed_mbps


def _better(now: float, old: _Reading, new: _Reading) -> _Reading:
    return max((one for one in (old, new) if now < one.until), default=new)
