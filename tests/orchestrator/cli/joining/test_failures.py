"""Each way in which a join can fail has one sentence, with the cause and what to do."""

from __future__ import annotations

import contextlib
import dataclasses
import socket
import ssl
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import serialization

from actors.transport.connections.address import join_address
from actors.transport.connections.messages import LINK_MESSAGES, Hello, Refusal
from actors.transport.connections.version import PROTOCOL
from actors.transport.gossip.gossip_connection import FrameKind
from actors.transport.security import identity as identities
from actors.transport.security.credentials import RunCrypto
from actors.transport.security.identity import Identity, Owner
from actors.transport.security.tls import server_context
from actors.transport.security.vouchers import Voucher, install_renewal, renewal_for
from actors.transport.wire.errors import IdentityError
from actors.transport.wire.schema import Lane
from checkpoint.storage.written_paths import UnusableFolderError
from orchestrator.cli.main import main
from orchestrator.config.invitation import RunData
from orchestrator.config.run_config import ConfigError
from orchestrator.environment.arguments.pasted_ticket import PREFIX
from orchestrator.run.doctor import greeting
from orchestrator.run.doctor.greeting import check_reachable
from orchestrator.tickets.joining.ticket_config import greeter, is_renewed, joining_config, prepare
from orchestrator.tickets.ticket import Ticket
from tests.actors.transport.helpers import made_days_ago

HELLO = Hello(PROTOCOL, "0.1.0", "a-run", Lane.CONTROL, "calm-crane", "s", 0, "")


@pytest.fixture(autouse=True)
def quick(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setattr(greeting, "TIMEOUT_S", 0.5)


def ticket(folder: Path, *addresses: str, run_id: str = "a-run", days: int = 90) -> Ticket:
    owner = Owner.load_or_create(folder / "owner")
    authority = x509.load_pem_x509_certificate(owner.ca_pem).public_bytes(serialization.Encoding.DER)
    data = RunData("f", 256, "")
    places = tuple((f"crane{number}", address) for number, address in enumerate(addresses or ("127.0.0.1:9",)))
    voucher = Voucher.issue(owner, "amber-otter", run_id, days)
    return Ticket(run_id, "amber-otter", {}, data, places, authority, voucher)


# The ticket, the settings and this machine


def _later(text: str) -> str:
    return text.replace(PREFIX, "tessera9-")


TEXTS: dict[str, tuple[Callable[[str], str], str]] = {
    "no ticket": (lambda text: "hello", "This is no ticket"),
    "cut": (lambda text: text[:-9], "Copy it again, from its first to its last character"),
    "changed": (lambda text: text[:99] + "xx" + text[101:], "Copy it again"),
    "too long": (lambda text: text[:99] + "A" * 30_000 + text[99:], "Copy it again"),
    "other version": (_later, "Install the version that has printed it"),
}


@pytest.mark.parametrize(("change", "says"), TEXTS.values(), ids=TEXTS.keys())
def test_a_text_that_is_no_usable_ticket(tmp_path: Path, change: Callable[[str], str], says: str) -> None:
    with pytest.raises(ConfigError, match=says):
        Ticket.decode(change(ticket(tmp_path).encode()))


@pytest.mark.parametrize(
    ("moved", "says"),
    [
        (timedelta(days=100), r"has expired on .* Ask the owner of run a-run for another one, or set the clock"),
        (timedelta(days=-9), r"was made later than now.* Set its clock"),
    ],
    ids=["expired", "clock is behind"],
)
def test_a_ticket_at_another_time(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, moved: timedelta, says: str) -> None:
    text, now = ticket(tmp_path).encode(), datetime.now(UTC) + moved

    class Clock(datetime):
        @classmethod
        def now(cls, tz: object = None) -> datetime:  # type: ignore[override]
            return now

    monkeypatch.setattr("orchestrator.tickets.ticket.datetime", Clock)
    with pytest.raises(ConfigError, match=says):
        Ticket.decode(text)


@pytest.mark.parametrize(
    ("setting", "says"),
    [
        ("train.steps=3", "train.steps is decided by the run. Leave it out"),
        ("local.tread=3", "local.tread"),
        ("mesh.listen=x:y", "mesh.listen"),
    ],
)
def test_a_setting_that_cannot_be_used(tmp_path: Path, setting: str, says: str) -> None:
    one = ticket(tmp_path)
    with pytest.raises(ConfigError, match=says):
        joining_config(one, prepare(one), [setting])


def test_a_key_that_others_can_read(tmp_path: Path) -> None:
    one = ticket(tmp_path)
    (prepare(one) / one.name / "identity.key").chmod(0o644)
    with pytest.raises(IdentityError, match="other users can access this key; run `chmod 600"):
        prepare(one)


def test_a_home_that_cannot_be_written(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "file").write_text("")
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "file"))
    with pytest.raises((UnusableFolderError, OSError), match="file"):
        prepare(ticket(tmp_path))


def test_a_full_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setattr("shutil.disk_usage", lambda path: SimpleNamespace(free=5000))
    assert main(["join", ticket(tmp_path).encode()]) == 2
    assert capsys.readouterr().err.endswith("left. Free disk space.\n")


# The participants of the run


def frame(message: object, kind: FrameKind = FrameKind.HELLO) -> bytes:
    body = LINK_MESSAGES.encode(message)
    return bytes((kind, *len(body).to_bytes(3, "big"))) + body


@contextmanager
def listening(answer: Callable[[socket.socket], None]) -> Iterator[str]:
    """The address of a server that answers one connection."""

    def serve() -> None:
        connection, _ = listener.accept()
        with connection, contextlib.suppress(OSError):  # the client ends the connection
            answer(connection)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=serve)
        thread.start()
        yield join_address(*listener.getsockname())
        thread.join()


def participant(folder: Path, says: bytes, owner: str = "owner", moved: timedelta = timedelta()) -> Callable[..., None]:
    """Answers over TLS, with a certificate that was made at another time."""
    identity = Identity.load_or_create(folder / "calm-crane")
    with pytest.MonkeyPatch.context() as patch:
        issuer = Owner.load_or_create(folder / owner)
        real = identities.datetime

        class Clock(real):  # type: ignore[misc, valid-type]
            @classmethod
            def now(cls, tz: object = None) -> datetime:
                return real.now(UTC) + moved

        patch.setattr(identities, "datetime", Clock)
        identity.install(issuer.issue(identity.public_key, "calm-crane", "a-run", 5), issuer.ca_pem)
    context = server_context(identity)
    context.verify_mode = ssl.CERT_NONE if owner != "owner" else ssl.CERT_REQUIRED

    def answer(connection: socket.socket) -> None:
        with context.wrap_socket(connection, server_side=True) as secured:
            secured.sendall(says)
            while secured.recv(4096):
                pass

    return answer


def web_page(connection: socket.socket) -> None:
    connection.recv(100)
    connection.sendall(b"HTTP/1.1 302 Found\r\nLocation: https://hotel.example/login\r\n\r\n")


def silence(connection: socket.socket) -> None:
    while connection.recv(4096):
        pass


ANSWERS: dict[str, tuple[Callable[[Path], Callable[[socket.socket], None]], str]] = {
    "hotel": (lambda folder: web_page, "whether a proxy or login page of this network answers instead"),
    "silent": (lambda folder: silence, "no answer .Check that this network allows outgoing connections"),
    "cut": (
        lambda folder: lambda connection: None,
        "Check whether a (firewall|proxy)",
    ),
    "another owner": (
        lambda folder: participant(folder, b"", "other"),
        "another run listens there .Ask the run's owner for another ticket",
    ),
    "another run": (
        lambda folder: participant(folder, frame(dataclasses.replace(HELLO, run_id="b-run"))),
        "another run listens there",
    ),
    "other version": (
        lambda folder: participant(folder, frame(dataclasses.replace(HELLO, protocol=99, software="7.0"))),
        "it has Tessera 7.0, and this is .*: both need 7.0 .Install that version",
    ),
    "refused": (
        lambda folder: participant(folder, frame(Refusal("why", "it is full"), FrameKind.REFUSAL)),
        "it refuses: it is full",
    ),
    "expired": (
        lambda folder: participant(folder, frame(HELLO), moved=timedelta(days=-9)),
        "the participant's certificate has expired .Set the clock of this machine",
    ),
    "not yet valid": (
        lambda folder: participant(folder, frame(HELLO), moved=timedelta(days=9)),
        "the participant's certificate is not valid yet .Set the clock of this machine",
    ),
    "no frame": (lambda folder: participant(folder, b"\xff" * 99), "what answers there is no participant"),
}


@pytest.mark.slow
@pytest.mark.parametrize(("answer", "says"), ANSWERS.values(), ids=ANSWERS.keys())
def test_what_answers_instead_of_a_participant(
    tmp_path: Path, answer: Callable[[Path], Callable[[socket.socket], None]], says: str
) -> None:
    with listening(answer(tmp_path)) as address:
        one = ticket(tmp_path, address)
        with pytest.raises(ConfigError, match=says) as caught:
            check_reachable(greeter(one, prepare(one)), [address])
    assert str(caught.value).startswith(f"No participant of run a-run can be reached. {address}: ")


@pytest.mark.parametrize(
    ("address", "says"),
    [
        ("127.0.0.1:9", "nothing listens there .The run may have ended: ask its owner"),
        ("no-such-home.invalid:7000", "the name is not known .Check the DNS of this machine"),
    ],
)
def test_addresses_without_an_answer(tmp_path: Path, address: str, says: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(greeting, "own_addresses", lambda: {"IPv4": "192.0.2.4"})
    one = ticket(tmp_path, address)
    with pytest.raises(ConfigError, match=says):
        check_reachable(greeter(one, prepare(one)), [address])


def test_without_a_network_that_is_what_it_says(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(greeting, "own_addresses", dict)
    one = ticket(tmp_path, "no-such-home.invalid:7000")
    with pytest.raises(ConfigError, match="this machine has no network"):
        check_reachable(greeter(one, prepare(one)), ["no-such-home.invalid:7000"])


def test_one_participant_that_answers_is_enough(tmp_path: Path) -> None:
    with listening(participant(tmp_path, frame(HELLO))) as address:
        one = ticket(tmp_path, address, "127.0.0.1:9")
        check_reachable(greeter(one, prepare(one)), ["127.0.0.1:9", address])


def test_an_expired_ticket_works_on_the_machine_that_has_got_its_renewal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    with made_days_ago(91):
        old = ticket(tmp_path)
    identity = Identity.load_or_create(prepare(old) / old.name)
    with pytest.raises(ConfigError, match="has expired"):
        Ticket.decode(old.encode(), is_renewed)
    credential = RunCrypto(identity, old.run_id).credential
    install_renewal(identity, renewal_for(Owner.load(tmp_path / "owner"), credential, datetime.now(UTC), 0.5))
    assert Ticket.decode(old.encode(), is_renewed) == old
