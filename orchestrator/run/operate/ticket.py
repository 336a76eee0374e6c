"""`tessera ticket`: lets one more participant join a run, from any machine."""

from __future__ import annotations

import secrets
import sys
import time
from collections.abc import Callable, Collection
from dataclasses import replace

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
from orchestrator.artifacts.trustee.sealed_run import readers
from orchestrator.club.folder.host_record import Training, checked_person, free_name, hosted_here, person_group
from orchestrator.club.guest import HOSTED
from orchestrator.club.succession import is_succeeded
from orchestrator.club.tickets import hosted_ticket
from orchestrator.config.run_config import ConfigError
from orchestrator.environment.installation.install_line import install_command
from orchestrator.run.control.run_connection import connect, is_other_owner, load_owner
from orchestrator.run.participants.guest_store import URL, rights_advice, shared_service, shared_url, store_settings
from orchestrator.run.participants.invitations import RunData
from orchestrator.run.participants.names import participant_names
from orchestrator.run.participants.run_settings import shared_settings
from orchestrator.run.participants.secret_arguments import STANDARD_INPUT
from orchestrator.run.participants.site_shares import site_group
from orchestrator.run.participants.tickets import Ticket, reachable_addresses

ANSWER_S = 10.0
MAX_MACHINES = 64


def print_ticket(
    run_id: str,
    address: str,
    owner: str,
    days: int,
    machines: int = 1,
    delegate: str = "",
    site: str = "",
    person: str = "",
    source: str = "",
    renews: bool = False,
    now: Callable[[], float] = time.time,
) -> int:
    """Print the command with which somebody joins the run; return the exit code.

    Args:
        run_id: id of the run; empty for the newest one of this machine.
        address: of its Ray cluster; empty to look it up by the run id.
        owner: folder with the owner's key; empty for the folder in which the run created it.
        days: that the ticket is valid.
        machines: number of tickets. Together they get the share of the model that one participant may hold.
        delegate: folder with a delegate's key, which signs instead of the owner's.
        site: for whose share they count; empty for one of their own.
        person: who gets them, which names the participants; empty for made-up names.
        source: a git URL or a wheel of Tessera. A second line then installs it before it joins.
        renews: print a ticket for the machine that has this name in a club already, whose certificate has ended.
        now: returns the Unix time.

    Raises ConfigError without the owner's key, or if no participant answers.
    """
    if not (1 <= machines <= MAX_MACHINES and 1 <= days <= DAYS):
        raise ConfigError(f"--machines has to be from 1 to {MAX_MACHINES}, and --days from 1 to {DAYS}.")
    if site and delegate:
        raise ConfigError("--site is for the run's owner. The tickets of a delegate count for the delegate.")
    try:
        install = install_command(source) if source else ""
    except ValueError as error:
        raise ConfigError(f"--source: {error}.") from None
    holder = site_group(site) if site else ""
    person = person and checked_person(person)
    if not (address or owner or delegate) and (training := hosted_here(run_id)) is not None:
        if is_succeeded(training):
            raise ConfigError(
                f"This machine does not host {training.run_id} any more. Its new host prints the tickets."
            )
        use_by = round(now() + days * 86400)
        if renews:
            return _print_renewal(training, person, use_by, holder)
        return _print_hosted(training, person, machines, use_by, holder, install)
    if renews:
        raise ConfigError("--renew is for the host of a club. `tessera renew` extends the tickets of other runs.")
    if person and not (site or delegate):
        holder = person_group(person)
    with connect(run_id, address, as_owner=True) as connection:
        status = connection.status()
        found = _issuer(connection.run_id, owner, delegate, status)
        config_text = connection.config_text()
        in_lan = connection.listen_in_lan()
    if in_lan:
        hosts = ", ".join(sorted({split_address(one)[0] for one in in_lan.values()}))
        sys.stderr.write(f"Until the run ends, its participants also listen at {hosts}, for other machines.\n")
    taken = {one.name for one in status.participants}
    config = yaml.safe_load(config_text)
    group = secrets.token_hex(8) if machines > 1 else ""
    is_contributor = bool(config["layout"].get("reserved_stages")) and not site
    if is_contributor:
        holder = ""
        sys.stderr.write("This run is open, so the ticket makes a contributor. With --site, it makes a founder.\n")
    checkpoint = TypeAdapter(CheckpointConfig).validate_python(config["checkpoint"])
    settings = HOSTED
    if is_contributor:
        settings = shared_settings(config_text)
    elif not config["mesh"].get("hosted"):
        sys.stderr.write(f"{readers(checkpoint)}\n")
        settings = shared_settings(config_text) | store_settings(checkpoint, lambda line: sys.stderr.write(f"{line}\n"))
    prefix = f"{found.name}_" if isinstance(found, Delegate) else ""
    for _ in range(machines):
        taken.add(name := free_name(prefix + person, taken) if person else _new_name(connection.run_id, taken, prefix))
        ticket = Ticket(
            connection.run_id,
            name,
            settings,
            RunData(config["data"]["fingerprint"], config["model"]["vocab_size"], config["data"]["tokenizer_hash"]),
            reachable_addresses(status, in_lan),
            chain_as_der(found.ca_pem),
            Voucher.issue(found, name, connection.run_id, days, group, holder),
            status.view_decision,
            shared_service(settings),
            adapts=config.get("local", {}).get("dtype") == "auto",
        )
        _explain(ticket, config["mesh"]["profile"])
        _print_commands(ticket, install)
    return 0


def _print_hosted(training: Training, person: str, machines: int, use_by: int, holder: str, install: str = "") -> int:
    """Print tickets from the files of a training run, so that its host need not run."""
    person = training.person_of(person or _new_name(training.run_id, training.invited()))
    if url := training.asked.get(URL):
        sys.stderr.write(f"{rights_advice(shared_url(url))}\n")
    for _ in range(machines):
        name = training.invite(person)
        if name != person:
            sys.stderr.write(f"This is a further machine of {person}. Together they get one share of the model.\n")
        ticket = hosted_ticket(training, name, use_by, holder or person_group(person))
        _explain(ticket, "wan")
        _print_commands(ticket, install)
    return 0


def _print_renewal(training: Training, name: str, use_by: int, holder: str) -> int:
    known = next((one for one in training.invited() if one.lower() == name.lower()), None)
    if known is None:
        raise ConfigError(f"--renew needs the --name of a ticket: {', '.join(training.invited()) or 'there is none'}.")
    ticket = hosted_ticket(training, known, use_by, holder or person_group(training.person_of(known)))
    sys.stderr.write(
        f"{known} runs this in place of her old command, on the same machine. She keeps all that she has.\n"
    )
    sys.stdout.write(_join_line(replace(ticket, renews=True)))
    return 0


def _join_line(ticket: Ticket) -> str:
    """Shells have `echo` built in, so no process gets the ticket as an argument. The quotes survive a wrapped line."""
    return f"echo -n '{ticket.encode()}' | tessera join {STANDARD_INPUT}\n"


def _print_commands(ticket: Ticket, install: str) -> None:
    join = _join_line(ticket)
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


def _new_name(run_id: str, taken: Collection[str], prefix: str = "") -> str:
    while True:
        (name,) = participant_names(f"{run_id} {secrets.token_hex(8)}", 1)
        if prefix + name not in taken:
            return prefix + name


def _explain(ticket: Ticket, profile: str) -> None:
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
