"""Checks whether participants of a run can be reached from here."""

from __future__ import annotations

import socket
import ssl
import time
from collections.abc import Iterator
from datetime import UTC, datetime

from cryptography import x509
from cryptography.x509.oid import NameOID

from actors.transport.connections.address import split_address
from orchestrator.config.run_config import RunConfig
from orchestrator.doctor.finding import Finding, Level, good
from orchestrator.run.participants.invitations import read_invitation

TIMEOUT_S = 5.0


def other_addresses(config: RunConfig) -> list[str]:
    """Return the addresses of the participants at other sites, if the config has an invitation. Raises ConfigError."""
    if config.mesh.mode.is_whole:
        return []
    here = config.mesh.participants
    return [member.address for member in read_invitation(config)[1] if member.name not in here]


def check_participant(address: str) -> Iterator[Finding]:
    """Connect to `host:port`, and say who answers, and how quickly.

    Anybody may ask a participant for its certificate. It then refuses this process, which shows none.
    """
    try:
        host, port = split_address(address)
        began = time.monotonic()
        with socket.create_connection((host, port), TIMEOUT_S) as connection:
            took = time.monotonic() - began
            certificate = _certificate(connection)
    except ValueError as error:
        yield Finding(address, Level.PROBLEM, str(error), "Correct the address")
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


def _certificate(connection: socket.socket) -> x509.Certificate:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE  # nothing is trusted: the answer is only shown
    with context.wrap_socket(connection) as secured:
        der = secured.getpeercert(binary_form=True)
    if der is None:
        raise ssl.SSLError("no certificate")
    return x509.load_der_x509_certificate(der)


def _described(address: str, certificate: x509.Certificate, took: float) -> Finding:
    def named(oid: x509.ObjectIdentifier) -> str:
        return ", ".join(str(attribute.value) for attribute in certificate.subject.get_attributes_for_oid(oid))

    name, run, now = named(NameOID.COMMON_NAME), named(NameOID.ORGANIZATION_NAME), datetime.now(UTC)
    if now < certificate.not_valid_before_utc:
        text = f"the certificate of {name} is valid only from {certificate.not_valid_before_utc:%Y-%m-%d %H:%M} UTC"
        return Finding(address, Level.PROBLEM, text, f"Set the clock of this machine: it says {now:%Y-%m-%d %H:%M} UTC")
    if now > certificate.not_valid_after_utc:
        text = f"the certificate of {name} has expired"
        return Finding(address, Level.PROBLEM, text, "Ask the run's owner for another invitation")
    return good(address, f"{name} of run {run} answers after {took * 1000:.0f} ms")
