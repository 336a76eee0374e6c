"""Turns a ticket into a certified key, the addresses of the run, and the config of this machine."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import importlib.util
import random
import socket
import subprocess
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from itertools import chain
from pathlib import Path
from typing import Any

from pydantic import TypeAdapter
from rich.console import Console

from actors.interface.config import MeshConfig
from actors.interface.listen_address import NOWHERE
from actors.membership.view import Member
from actors.messaging.gossip_driver import read_saved
from actors.participant.storage.state_dir import joined_folder
from actors.run_events.participant import LanUnusable
from actors.transport.connections.address import is_loopback, join_address, split_address
from actors.transport.connections.proxy import use_proxy
from actors.transport.connections.sockets import lan_host, own_addresses, source_address
from actors.transport.security.credentials import RunCrypto
from actors.transport.security.identity import Identity
from actors.transport.security.succession import Succession
from checkpoint.format.errors import StoreError
from orchestrator.config.decided import SOURCE
from orchestrator.config.extension import kind_of_run
from orchestrator.config.given import from_argument, verbatim
from orchestrator.config.home_threads import with_most_cores
from orchestrator.config.loading import load, plain_values
from orchestrator.config.paths import OF_A_RUN, check_places, with_absolute_paths
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.config.sources import from_arguments
from orchestrator.data.config import NO_CORPUS
from orchestrator.migrations.setting_names import NEW_NAMES
from orchestrator.run.doctor.greeting import Greeter
from orchestrator.run.doctor.reachability import reachable
from orchestrator.run.participants.run_settings import check_free, may_share, shared_meaning, with_own_source
from orchestrator.run.preparation.resolve import resolve_data
from orchestrator.telemetry.report_folders import JOINED_REPORTS
from orchestrator.tickets.addresses import invited_address
from orchestrator.tickets.guest_store import RESUME, STORE_SETTINGS, URL, names_s3
from orchestrator.tickets.ticket import Ticket
from sharding.extensions import Hook
from sharding.local_config import SPLITS, Ranks, Share
from sharding.packages import installer
from sharding.pretrained.published import has_bitsandbytes
from sharding.pretrained.transformers_version import installed_version, requirement

INSTALL_TIMEOUT_S = 3600
QUIET_PORTS = range(61_000, 65_536)
"""Linux gives none of these to other programs by itself, so one that is free now stays so while Ray starts."""
RANKS: dict[str, Any] = {**{f"local.{name}": Ranks for name in SPLITS}, "local.tensor_shares": list[Share]}
REPORTS = JOINED_REPORTS
WHAT_IS_SENT = "Other participants get what this machine computes, and its address, speed and memory size."
_RENDEZVOUS_ADDRESSES: Hook[Callable[[str, str], list[str]]] = Hook("actors", "site_hooks", "rendezvous_addresses")
_LAN_ADDRESSES: Hook[Callable[[str, str], Coroutine[Any, Any, list[str]]]] = Hook(
    "actors", "site_hooks", "lan_addresses"
)


@contextlib.contextmanager
def advertised(
    config: RunConfig, settings: Sequence[str], who: Greeter, accepting: Sequence[str], console: Console
) -> Iterator[RunConfig]:
    """Yield the config with the address at which the `accepting` participants reach this machine, if there is one."""
    if not accepting or any("mesh.advertise" in from_argument(setting) for setting in settings):
        yield config
        return
    with reachable(config, who, accepting) as (address, found):
        console.print(f"{found.text[0].upper()}{found.text[1:]}.")
        yield dataclasses.replace(config, mesh=dataclasses.replace(config.mesh, advertise=address or NOWHERE))


def is_renewed(ticket: Ticket) -> bool:
    """Whether this machine has joined with a ticket, and its certificates are still valid."""
    folder = joined_folder(ticket.run_id, ticket.name) / ticket.name
    return (folder / "cert.pem").exists() and Identity.load_or_create(folder).expiry > datetime.now(UTC)


def prepare(ticket: Ticket) -> Path:
    """Make a key for this participant, and certify it with the ticket; return the folder.

    With the same ticket again, it is the same participant.
    """
    folder = joined_folder(ticket.run_id, ticket.name)
    if ticket.renews and not (folder / ticket.name / "cert.pem").exists():
        raise ConfigError(
            f"This ticket renews the machine that has been {ticket.name}, and this one has not: restore its backup "
            "first, or ask for a ticket without --renew."
        )
    identity = Identity.load_or_create(folder / ticket.name)
    authority = ticket.authority_pem
    if not identity.has_certificate:
        if ticket.earlier_authorities:  # the first notice says for whom they count
            Succession(ticket.earlier_authorities).save(identity.folder, authority.decode())
        ticket.redeem(identity)
    elif authority.decode() in Succession.load(identity.folder).authorities:  # the club has a new host since
        return folder
    elif identity.ca_path.read_bytes() != authority:  # names of runs and of people repeat
        raise ConfigError(
            f"This machine is already {ticket.name} in another run called {ticket.run_id}: ask for a ticket with "
            f"another name, or move {folder} away if that run is over."
        )
    elif ticket.voucher.key and _is_outdated(identity, ticket):  # a former host has no voucher
        ticket.redeem(identity)
    return folder


def _is_outdated(identity: Identity, ticket: Ticket) -> bool:
    is_renewal = ticket.renews and identity.expiry < ticket.voucher.expiry - timedelta(days=1)
    return is_renewal or is_void(identity, ticket.run_id)


def is_void(identity: Identity, run_id: str) -> bool:
    """Whether a machine has only a former host's certificate, and no seat. The club's members ignore it."""
    if not Succession.load(identity.folder).authorities:
        return False
    crypto = RunCrypto(identity, run_id)
    return crypto.certified_name(crypto.credential) is None


def joining_config(ticket: Ticket, folder: Path, settings: Sequence[str], listen: str = "") -> RunConfig:
    """Return the config of the participant: the run's settings, and those of this machine. Raises ConfigError.

    It gets a port that is free now, unless the caller names the address to `listen` at.
    """
    for setting in settings:
        check_free(NEW_NAMES.get(key, key) for key in from_argument(setting))
    ranks: dict[str, Any] = {}
    if not ticket.data.vocab_size:  # its holder hears later which model it is
        settings = [one for one in settings if not from_argument(one).keys() & set(SOURCE)]
        settings, ranks = _without_ranks(settings)
    allowed = STORE_SETTINGS if ticket.settings.get("checkpoint.trustees") else ()
    others = {key: value for key, value in ticket.settings.items() if key not in allowed}
    if foreign := [key for key, value in others.items() if not may_share(NEW_NAMES.get(key, key), value)]:
        raise ConfigError(f"This ticket would change {foreign[0]} on this machine. No honest one does: do not use it.")
    own = from_arguments(settings)
    own |= plain_values(own, [*SOURCE, URL, RESUME, "model.pretrained"])
    placeless = {key: value for key, value in ticket.settings.items() if key not in (URL, RESUME)}
    shared = verbatim(with_own_source(placeless, own, ticket.data.tokenizer_hash))
    given = [f"telemetry.output={REPORTS}/{ticket.name}", f"mesh.advertise={NOWHERE}", *settings]
    given += [f"mesh.invitation_dir={folder}"]
    site = {
        "joins": True,
        "has_ticket": True,
        "trusted_decision": ticket.decision,
        "participants": [ticket.name],
        "contacts": [address for _, address in ticket.addresses],
    }
    install_needed(ticket.settings)
    ticket.s3.adopt()
    defaults = verbatim({**shared_meaning({}), "run_id": ticket.run_id})  # this machine's settings may refer to the id
    if ticket.adapts:
        defaults["local.dtype"] = "auto"
        defaults["local.compile"] = "auto"
    config = load(None, given, stored=[shared, verbatim({"mesh": site})], defaults=defaults)
    config = dataclasses.replace(config, local=dataclasses.replace(config.local, **ranks))
    use_proxy(config.mesh.proxy)
    own_keys = {NEW_NAMES.get(key, key) for key in own}
    if ticket.adapts:
        config = with_most_cores(config, own_keys)
    config = kind_of_run(config).as_joined(config, own_keys)
    known = ticket.data
    config = dataclasses.replace(
        config,
        run_id=ticket.run_id,
        mesh=dataclasses.replace(config.mesh, listen=listen) if listen else _with_addresses(config.mesh, ticket),
        model=dataclasses.replace(config.model, vocab_size=known.vocab_size),
        data=dataclasses.replace(config.data, fingerprint=known.fingerprint, tokenizer_hash=known.tokenizer_hash),
    )
    check_places(config, OF_A_RUN)
    return with_absolute_paths(config)


def _without_ranks(settings: Sequence[str]) -> tuple[list[str], dict[str, Any]]:
    """Return the other settings, and the `local` ones that can be checked only against a model. Raises ConfigError."""
    others = []
    ranks = {}
    for setting in settings:
        values = {key: value for key, value in from_argument(setting).items() if key in RANKS}
        if not values:
            others.append(setting)
        for key, value in plain_values(values, list(values)).items():
            try:
                ranks[key.removeprefix("local.")] = TypeAdapter(RANKS[key]).validate_python(value)
            except ValueError:
                others.append(setting)  # loading says what is wrong with it
    return others, ranks


def _with_addresses(mesh: MeshConfig, ticket: Ticket) -> MeshConfig:
    """Return the settings with the exact addresses of this machine, which may be in another network each day."""
    here = Member("", ticket.name, -1, _own_address(ticket))
    own = invited_address(mesh, here, [Member("", name, 0, address) for name, address in ticket.addresses], alone=True)
    advertise = NOWHERE if own.advertised_host == NOWHERE else join_address(own.advertised_host, own.advertised_port)
    return dataclasses.replace(mesh, listen=join_address(own.host, own.port), advertise=advertise)


def greeter(ticket: Ticket, folder: Path) -> Greeter:
    """Return who asks participants whether they accept this one."""
    return Greeter(Identity.load_or_create(folder / ticket.name), ticket.run_id, ticket.name)


def known_addresses(ticket: Ticket, folder: Path, mesh: MeshConfig) -> list[str]:
    """Return addresses of participants: of the ticket, found by an earlier process, in the rendezvous, and nearby."""
    known = [*mesh.contacts, *(address for _, address in ticket.addresses)]
    known += [one.removeprefix("tcp:") for one in read_saved(folder / ticket.name).addresses]
    if mesh.rendezvous:
        with contextlib.suppress(StoreError):  # the others are tried, too
            known += _RENDEZVOUS_ADDRESSES.require("mesh.rendezvous")(mesh.rendezvous, ticket.run_id)
    if mesh.lan_discovery:
        search = _LAN_ADDRESSES.require("mesh.lan_discovery")
        try:
            known += asyncio.run(search(ticket.run_id, _own_host(ticket)))
        except (OSError, ImportError) as error:
            raise ConfigError(f"{LanUnusable(ticket.name, str(error)).sentence}.") from None
    return list(dict.fromkeys(known))


def _own_host(ticket: Ticket) -> str:
    """Return the address from which this machine reaches the run, also in a network without internet."""
    hosts = [split_address(address)[0] for _, address in ticket.addresses]
    if all(map(is_loopback, hosts)):
        return "127.0.0.1"
    routed = next(filter(None, chain(own_addresses().values(), map(source_address, hosts))), None)
    return routed or lan_host() or "127.0.0.1"  # a node behind a proxy may have no route to the run


def _own_address(ticket: Ticket) -> str:
    """Return where this participant will listen: a port that is free now."""
    host = _own_host(ticket)
    for port in random.SystemRandom().sample(QUIET_PORTS, 8):
        with contextlib.suppress(OSError), socket.create_server(("", port)):
            return join_address(host, port)
    with socket.create_server(("", 0)) as probe:
        return join_address(host, probe.getsockname()[1])


def with_corpus_if_there(config: RunConfig, console: Console) -> RunConfig:
    """Return the config without a corpus if this machine does not have that of the run. It then only computes."""
    if config.data.source == NO_CORPUS and config.data.kept_tokens:
        text = "This machine keeps the training's text as tokens, so training goes on while the host is off."
        console.print(text)
    try:
        resolve_data(dataclasses.replace(config, data=dataclasses.replace(config.data, kept_tokens="")))
    except ValueError as error:
        data = dataclasses.replace(config.data, source=NO_CORPUS)
        console.print(f"{kind_of_run(config).without_corpus_line(config)} Why it has none: {error}")
        return dataclasses.replace(config, data=data)
    if config.data.source == NO_CORPUS:
        return config
    return dataclasses.replace(config, data=dataclasses.replace(config.data, kept_tokens=""))


def install_needed(settings: Mapping[str, Any]) -> None:
    """Install what the settings of a ticket need, if Tessera has its environment to itself. Raises ConfigError.

    A ticket chooses only among these packages, and can name neither another one nor a place to get it from.
    """
    if not (command := installer()):
        return
    version = str(settings.get("model.transformers_version", ""))
    needed = ["bitsandbytes"] if settings.get("model.frozen") == "nf4" and not has_bitsandbytes() else []
    needed += ["s3fs>=2024.12"] if names_s3(settings) and not importlib.util.find_spec("s3fs") else []
    try:
        needed += [] if version in ("", installed_version()) else [requirement(version)]
        if needed:
            subprocess.run([*command, *needed], check=True, timeout=INSTALL_TIMEOUT_S)
    except ValueError as error:
        raise ConfigError(str(error)) from None
    except OSError, subprocess.SubprocessError:
        raise ConfigError(f"This run needs {' and '.join(needed)}, and the installation has failed.") from None
    importlib.invalidate_caches()
