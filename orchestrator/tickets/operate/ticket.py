"""Prints the tickets with which further participants join a run that is under way."""

from __future__ import annotations

import secrets
import sys
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass

import yaml
from pydantic import TypeAdapter

from actors.interface.status import MeshStatus
from actors.transport.connections.address import on_loopback, split_address
from actors.transport.connections.sockets import lan_host
from actors.transport.security.identity import DAYS, Owner, chain_as_der
from actors.transport.security.vouchers import Delegate, Voucher
from actors.transport.wire.errors import IdentityError
from checkpoint.config import CheckpointConfig
from checkpoint.storage.user_folders import absolute_path
from orchestrator.artifacts.seals.sealed_run import readers
from orchestrator.config.invitation import RunData, Settings
from orchestrator.config.run_config import ConfigError
from orchestrator.data.config import PART
from orchestrator.environment.arguments.secret_arguments import STANDARD_INPUT
from orchestrator.environment.installation.install_line import install_command
from orchestrator.run.control.run_connection import connect, is_other_owner, load_owner
from orchestrator.run.participants.names import participant_names
from orchestrator.run.participants.run_settings import shared_settings
from orchestrator.tickets.guest_store import shared_service, store_settings
from orchestrator.tickets.invitations import ONLY_OWN_PARTICIPANTS
from orchestrator.tickets.people import checked_person, free_name, person_group
from orchestrator.tickets.site_groups import site_group
from orchestrator.tickets.ticket import Ticket, reachable_addresses
from sharding.extensions import Hook

ANSWER_S = 10.0
MAX_MACHINES = 64


@dataclass(frozen=True)
class TicketOptions:
    """The flags of `tessera ticket`. Raises ConfigError for those that cannot be used."""

    run: str
    """The run's id; empty for the newest run of this machine."""
    name: str = ""
    """The person who gets the tickets, after whom the participants are named; empty for made-up names."""
    days: int = 90
    """How long a ticket is valid."""
    machines: int = 1
    """The number of tickets. Together they get the share of the model that one participant may hold."""
    site: str = ""
    """The site for whose share they count; empty for a share of their own."""
    source: str = ""
    """A git URL or a wheel of Tessera. A second line then installs it before it joins."""
    owner: str = ""
    """The folder with the owner's key; empty for the folder in which the run created it."""
    delegate: str = ""
    """The folder with a delegate's key, which signs instead of the owner's."""
    address: str = ""
    """The address of the run's Ray cluster; empty to look it up by the run id."""

    def __post_init__(self) -> None:
        if not (1 <= self.machines <= MAX_MACHINES and 1 <= self.days <= DAYS):
            raise ConfigError(f"--machines has to be from 1 to {MAX_MACHINES}, and --days from 1 to {DAYS}.")
        if self.site and self.delegate:
            raise ConfigError("--site is for the run's owner. The tickets of a delegate count for the delegate.")


@dataclass(frozen=True)
class TicketTerms:
    """What the tickets to a run say, and what their issuer should know of that."""

    settings: Settings
    notes: Sequence[str] = ()
    has_own_share: bool = False
    """Whether each counts for a share of the model of its own, whoever gets it."""


_TERMS: Hook[Callable[[str, bool], TicketTerms | None]] = Hook("orchestrator", "operate.hooks", "ticket_terms")
"""Takes the run's config as YAML, and whether the tickets are for a named site."""


def _usual_terms(config_text: str) -> TicketTerms:
    settings = yaml.safe_load(config_text)
    if str(settings.get("data", {}).get("source")).startswith(PART):
        raise ConfigError(ONLY_OWN_PARTICIPANTS)
    checkpoint = TypeAdapter(CheckpointConfig).validate_python(settings["checkpoint"])
    notes = [readers(checkpoint)]
    return TicketTerms(shared_settings(config_text) | store_settings(checkpoint, notes.append), notes)


def installation_from(source: str) -> str:
    """Return the command that installs Tessera from `--source`; empty without one. Raises ConfigError."""
    try:
        return install_command(source) if source else ""
    except ValueError as error:
        raise ConfigError(f"--source: {error}.") from None


def print_tickets(options: TicketOptions) -> None:
    """Print the commands with which somebody joins the run.

    Raises ConfigError without the owner's key, or if no participant answers.
    """
    install = installation_from(options.source)
    holder = site_group(options.site) if options.site else ""
    person = options.name and checked_person(options.name)
    if person and not (options.site or options.delegate):
        holder = person_group(person)
    with connect(options.run, options.address, as_owner=True) as connection:
        status = connection.status()
        found = _issuer(connection.run_id, options.owner, options.delegate, status)
        config_text = connection.config_text()
        in_lan = connection.listen_in_lan()
    if in_lan:
        hosts = ", ".join(sorted({split_address(address)[0] for address in in_lan.values()}))
        sys.stderr.write(f"Until the run ends, its participants also listen at {hosts}, for other machines.\n")
    taken = {member.name for member in status.participants}
    config = yaml.safe_load(config_text)
    group = secrets.token_hex(8) if options.machines > 1 else ""
    offered = (terms_of(config_text, bool(options.site)) for terms_of in _TERMS.all())
    terms = next(filter(None, offered), None) or _usual_terms(config_text)
    settings = terms.settings
    if terms.has_own_share:
        holder = ""
    sys.stderr.writelines(f"{note}\n" for note in terms.notes)
    prefix = f"{found.name}_" if isinstance(found, Delegate) else ""
    for _ in range(options.machines):
        taken.add(name := free_name(prefix + person, taken) if person else new_name(connection.run_id, taken, prefix))
        ticket = Ticket(
            connection.run_id,
            name,
            settings,
            RunData(config["data"]["fingerprint"], config["model"]["vocab_size"], config["data"]["tokenizer_hash"]),
            reachable_addresses(status, in_lan),
            chain_as_der(found.ca_pem),
            Voucher.issue(found, name, connection.run_id, options.days, group, holder),
            status.view_decision,
            shared_service(settings),
            adapts=config.get("local", {}).get("dtype") == "auto",
        )
        explain(ticket, config["mesh"]["profile"])
        print_commands(ticket, install)


def join_line(ticket: Ticket) -> str:
    """Shells have `echo` built in, so no process gets the ticket as an argument. The quotes survive a wrapped line."""
    return f"echo -n '{ticket.encode()}' | tessera join {STANDARD_INPUT}\n"


def print_commands(ticket: Ticket, install: str) -> None:
    """Print the command that joins, and with `install` a second one that runs that first."""
    join = join_line(ticket)
    if install:
        sys.stderr.write("The second line is for a machine without Tessera. It first installs uv, Python and torch.\n")
    else:
        sys.stderr.write(
            "For somebody without Tessera, --source with a git URL or wheel adds a line that installs it.\n"
        )
    sys.stdout.write(f"{join}{install} && {join}" if install else join)


def _issuer(run_id: str, owner: str, delegate: str, status: MeshStatus) -> Owner | Delegate:
    if not delegate:
        return load_owner(run_id, owner, "let others join", status)
    try:
        found = Delegate(absolute_path(delegate, "--delegate"), run_id)
        if is_other_owner(found.ca_pem, status):
            raise IdentityError(f"{found.name} is a delegate of another owner")
    except IdentityError as error:
        raise ConfigError(f"--delegate: {error}. The run's owner makes this folder with `tessera delegate`.") from None
    return found


def new_name(run_id: str, taken: Collection[str], prefix: str = "") -> str:
    """Return a made-up name that is not taken."""
    while True:
        (name,) = participant_names(f"{run_id} {secrets.token_hex(8)}", 1)
        if prefix + name not in taken:
            return prefix + name


def explain(ticket: Ticket, profile: str) -> None:
    """Say on standard error what the ticket is, so that standard output has only the command."""
    until = f"if it is first used by {ticket.expiry:%Y-%m-%d}" if ticket.use_by else f"until {ticket.expiry:%Y-%m-%d}"
    lines = [
        f"Whoever runs this command first joins {ticket.run_id} as {ticket.name}. It works on that one "
        f"machine, again and again, {until}. Send it like a password."
    ]
    if all(on_loopback(address) for _, address in ticket.addresses):
        why = (
            "`tessera config mesh.listen` says how to change that." if lan_host() else "This machine is in no network."
        )
        lines.append(f"The participants of this run listen on this machine only, so the command works only here. {why}")
    elif profile != "wan":
        lines.append("This run has the timeouts of a local network. For the internet, start it with mesh.profile=wan.")
    sys.stderr.write("\n".join(lines) + "\n")
