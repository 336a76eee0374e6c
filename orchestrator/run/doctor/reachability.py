"""Checks whether this machine reaches the participants of a run, and whether they can connect to it.

The machine's own address does not show the latter: a public one may be behind a firewall, and a private one may have a
forwarded port. So `reachable` listens on the port, and asks the participants to *dial back* with a random nonce.
"""

from __future__ import annotations

import contextlib
import ipaddress
import secrets
import socket
import ssl
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from datetime import UTC, datetime

from cryptography import x509
from cryptography.x509.oid import NameOID

from actors.interface.listen_address import ListenAddress
from actors.transport.connections.address import join_address, split_address
from actors.transport.connections.proxy import ProxyError
from actors.transport.connections.sockets import dial_blocking, last_way
from actors.transport.gossip.access_link import DIAL_BACK_S, NONCE_BYTES, answer_prefix, dial_back_request
from actors.transport.security.identity import Identity, read_key
from actors.transport.wire.errors import IdentityError
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.run.doctor.finding import Finding, Level, good
from orchestrator.run.doctor.greeting import PROXY_REMEDY, Greeter, greet_all
from orchestrator.run.participants.other_sites import tickets_of
from sharding.extensions import Hook

MAX_ANSWER_BYTES = 128
ABOUT = "from outside"
HIDDEN = "this machine is behind a router or a firewall, so it connects to the others"
TIMEOUT_S = 5.0
_FORWARDED_PORT: Hook[Callable[[int], contextlib.AbstractContextManager[int]]] = Hook(
    "actors", "site_hooks", "forwarded_port"
)


@contextlib.contextmanager
def reachable(config: RunConfig, greeter: Greeter, addresses: Sequence[str]) -> Iterator[tuple[str | None, Finding]]:
    """Yield the `host:port` at which participants reach the one that joins with this config, and what that means.

    It is None unless all that answer at `addresses` reach it at the same host. That is the safe result: a participant
    without an address makes all its connections itself. With `mesh.map_port`, the router forwards a port until the with
    block ends.
    """
    listen = tickets_of(config).listen_addresses()[greeter.name]
    with contextlib.ExitStack() as mapping:
        port = listen.port
        problem = "the router forwards a port, but a firewall or another router blocks it"
        if config.mesh.map_port:
            try:
                port = mapping.enter_context(_FORWARDED_PORT.require("mesh.map_port")(listen.port))
            except OSError as error:
                problem = f"the router forwards no port ({error})"
        if address := _dial_back(listen, port, greeter, addresses):
            finding = good(ABOUT, f"others can connect to this machine at {address}, so it also relays for them")
        elif config.mesh.map_port:
            mapping.close()
            finding = Finding(
                ABOUT, Level.WARNING, f"{HIDDEN}: {problem}", "Check the router, or leave mesh.map_port out"
            )
        else:
            finding = good(ABOUT, HIDDEN)
        yield address, finding


def _dial_back(listen: ListenAddress, port: int, greeter: Greeter, addresses: Sequence[str]) -> str | None:
    """Ask participants to connect to `port`, which leads to `listen`; return the address if all of them can."""
    nonce = secrets.token_bytes(NONCE_BYTES)
    family = socket.AF_INET6 if ":" in listen.host else socket.AF_INET
    try:
        listener = socket.create_server((listen.host, listen.port), family=family)
    except OSError:  # the participant reports it when it starts
        return None
    with listener:
        findings = greet_all(replace(greeter, dial_back=dial_back_request(port, nonce)), addresses)
        asked = sum(finding.level is Level.GOOD for finding in findings)
        hosts = _answers(listener, answer_prefix(nonce), asked)
    return join_address(hosts[0], port) if len(hosts) == asked and len(set(hosts)) == 1 else None


def _answers(listener: socket.socket, prefix: bytes, count: int) -> list[str]:
    """Return the hosts in up to `count` answers that arrive in time. Other connections are ignored."""
    deadline = time.monotonic() + DIAL_BACK_S
    hosts = list[str]()
    while len(hosts) < count and (left := deadline - time.monotonic()) > 0:
        with contextlib.suppress(OSError, ValueError):
            listener.settimeout(left)
            with listener.accept()[0] as connection:
                connection.settimeout(left)
                answer = connection.recv(MAX_ANSWER_BYTES)
            if answer.startswith(prefix):
                hosts.append(str(ipaddress.ip_address(answer.removeprefix(prefix).decode())))
    return hosts


def other_addresses(config: RunConfig) -> list[str]:
    """Return the addresses of the participants at other sites. Raises ConfigError."""
    if not config.site.is_invited:
        return list(config.site.contacts)
    here = config.mesh.participants
    return [member.address for member in tickets_of(config).checked_roster().members if member.name not in here]


def invited_greeter(config: RunConfig) -> Greeter | None:
    """Return one of this site's participants, if the config's invitation has its keys. Raises ConfigError."""
    if not config.site.is_invited:
        return None
    run_id = tickets_of(config).checked_roster().run_id
    for name in config.mesh.participants:
        folder = config.site.folder / name
        try:
            identity = Identity(folder, read_key(folder / "identity.key"))
        except (OSError, IdentityError) as error:
            raise ConfigError(f"mesh.invitation_dir: the key of {name} cannot be used: {error}") from None
        if identity.has_certificate:
            return Greeter(identity, run_id, name)
    return None


def check_participant(address: str) -> Iterator[Finding]:
    """Connect to `host:port`, and say who answers, and how quickly.

    Anybody may ask a participant for its certificate. It then refuses this process, which shows none.
    """
    try:
        host, port = split_address(address)
        began = time.monotonic()
        certificate = _certificate(host, port)
        took = time.monotonic() - began
    except ValueError as error:
        yield Finding(address, Level.PROBLEM, str(error), "Correct the address")
    except ProxyError as error:
        yield Finding(address, Level.PROBLEM, str(error), PROXY_REMEDY)
    except socket.gaierror as error:
        yield Finding(
            address, Level.PROBLEM, f"the name is not known: {error.strerror}", "Correct it, or check the DNS"
        )
    except ssl.SSLError:
        text = "what answers there is no participant"
        yield Finding(address, Level.PROBLEM, text, "Check the port, and to which machine the router forwards it")
    except ConnectionRefusedError:
        text = "the machine answers, but nothing listens at this port"
        yield Finding(
            address, Level.PROBLEM, text, "Start the participant, and check that the router forwards the port"
        )
    except OSError as error:
        text = f"no answer: {error.strerror or 'the time is up'}"
        yield Finding(address, Level.PROBLEM, text, "Check that the machine is on, and its firewall and router")
    else:
        yield _described(address, certificate, took)


def _certificate(host: str, port: int) -> x509.Certificate:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE  # nothing is trusted: the answer is only shown
    with dial_blocking(context, host, port, TIMEOUT_S) as connection:
        der = connection.getpeercert(binary_form=True)
    if der is None:
        raise ssl.SSLError("no certificate")
    return x509.load_der_x509_certificate(der)


def _described(address: str, certificate: x509.Certificate, took: float) -> Finding:
    def named(oid: x509.ObjectIdentifier) -> str:
        return ", ".join(str(attribute.value) for attribute in certificate.subject.get_attributes_for_oid(oid))

    name = named(NameOID.COMMON_NAME)
    run = named(NameOID.ORGANIZATION_NAME)
    now = datetime.now(UTC)
    if now < certificate.not_valid_before_utc:
        text = f"the certificate of {name} is valid only from {certificate.not_valid_before_utc:%Y-%m-%d %H:%M} UTC"
        return Finding(address, Level.PROBLEM, text, f"Set the clock of this machine: it says {now:%Y-%m-%d %H:%M} UTC")
    if now > certificate.not_valid_after_utc:
        text = f"the certificate of {name} has expired"
        return Finding(address, Level.PROBLEM, text, "Ask the run's owner for another invitation")
    return good(address, f"{name} of run {run} answers after {took * 1000:.0f} ms{last_way(address)}")
