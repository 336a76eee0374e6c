"""Tickets as text: what they carry, and what is said about those that cannot be used."""

from __future__ import annotations

import base64
import contextlib
import dataclasses
import hashlib
import random
import warnings
import zlib
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import serialization

from actors.interface.spec import step_setup
from actors.transport.security.credentials import RunCrypto
from actors.transport.security.identity import Identity, Owner
from actors.transport.security.vouchers import Voucher
from checkpoint.storage.s3 import S3Service
from orchestrator.config.invitation import RunData
from orchestrator.config.loading import as_yaml, config_hash
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.environment.arguments.pasted_ticket import PREFIX
from orchestrator.run.participants.run_settings import shared_settings
from orchestrator.tickets.guest_store import shared_service
from orchestrator.tickets.joining.ticket_config import joining_config, prepare
from orchestrator.tickets.site_tickets import checked_roster, site_genesis, site_specs
from orchestrator.tickets.ticket import Ticket
from tests.orchestrator.config.resolved import load_resolved

GIVEN = [
    "run_id=a-run",
    "model.preset=small-6m",
    "model.vocab_size=256",
    "optimizer.lr=0.002",
    "layout.stages=3",
    "codec.backward=int4",
    "local.threads=7",
    "checkpoint.interval=9",
    "checkpoint.first_sample=77",
    "data.source=/home/owner/texts",
    "data.fingerprint=f",
    "mesh.profile=wan",
]


@pytest.fixture(autouse=True)
def state_home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))


@pytest.fixture(autouse=True)
def network(monkeypatch: pytest.MonkeyPatch) -> None:
    """The joiner's machine is in a network, also if this one is not."""
    monkeypatch.setattr("orchestrator.tickets.joining.ticket_config.own_addresses", lambda: {"IPv4": "192.0.2.4"})


@pytest.fixture
def run() -> RunConfig:
    return load_resolved(None, GIVEN)


@pytest.fixture
def ticket(run: RunConfig, tmp_path: Path) -> Ticket:
    return issue(run, tmp_path)


def issue(run: RunConfig, folder: Path, days: int = 90) -> Ticket:
    owner = Owner.load_or_create(folder / "owner")
    return Ticket(
        run.run_id,
        "amber-otter",
        shared_settings(as_yaml(run)),
        RunData(run.data.fingerprint, run.model.vocab_size, ""),
        (("calm-crane", "203.0.113.5:7000"), ("dusky-newt", "[2001:db8::5]:7000")),
        x509.load_pem_x509_certificate(owner.ca_pem).public_bytes(serialization.Encoding.DER),
        Voucher.issue(owner, "amber-otter", run.run_id, days),
        f"7:{bytes(32).hex()}",
    )


def test_a_ticket_is_one_short_line_that_reads_back(ticket: Ticket) -> None:
    text = ticket.encode()
    assert Ticket.decode(text) == ticket
    assert Ticket.decode(f" {text[:50]}\n{text[50:]}\n") == ticket, "a mail program may break the line"
    assert len(text) < 2000 and text.isprintable() and " " not in text


def test_a_ticket_has_what_the_run_decides_and_nothing_of_the_owners_machine(run: RunConfig, ticket: Ticket) -> None:
    assert not [key for key in ticket.settings if key.startswith(("local.", "telemetry.", "ray."))]
    assert "/home/owner" not in str(ticket)
    joined = joining_config(ticket, prepare(ticket), ["local.threads=2"])
    assert config_hash(dataclasses.replace(joined, data=run.data)) == config_hash(run)
    assert (joined.run_id, joined.local.threads, joined.mesh.profile) == ("a-run", 2, "wan")


@pytest.mark.parametrize(
    ("chosen", "codec"), [([], "quantized"), (["codec.name=dense"], "dense"), (["codec.ratio=16"], "transform")]
)
def test_a_joiner_has_the_codec_of_the_run(chosen: list[str], codec: str, tmp_path: Path) -> None:
    ticket = issue(load_resolved(None, [*(one for one in GIVEN if not one.startswith("codec.")), *chosen]), tmp_path)
    assert joining_config(ticket, prepare(ticket), []).codec.name == codec


def test_a_joiner_keeps_its_key_and_gets_a_stage_from_the_run(ticket: Ticket) -> None:
    folder = prepare(ticket)
    assert prepare(ticket) == folder
    config = joining_config(ticket, folder, ["mesh.listen=0.0.0.0:7001"])
    roster = checked_roster(config)
    (spec,) = site_specs(config)
    assert (roster.run_id, spec.name, spec.stage.assigned) == ("a-run", "amber-otter", False)
    assert step_setup(spec).trusted_decision == ticket.decision
    assert [member.address for member in roster.members[1:]] == ["203.0.113.5:7000", "[2001:db8::5]:7000"]
    identity = Identity.load_or_create(Path(spec.folder))
    crypto = RunCrypto(identity, "a-run")
    assert crypto.certified(identity.peer_id, crypto.credential)


def test_a_joiner_knows_the_owner_of_the_run_but_not_its_founders(ticket: Ticket, tmp_path: Path) -> None:
    genesis = site_genesis(joining_config(ticket, prepare(ticket), []))
    assert genesis is not None and not genesis.is_known
    assert (genesis.run_id, genesis.authority) == ("a-run", Owner.load(tmp_path / "owner").ca_pem.decode())


def test_a_joiner_advertises_no_address_until_it_is_given_one(ticket: Ticket) -> None:
    own = "192.168.1.4"
    config = joining_config(ticket, prepare(ticket), [])
    (spec,) = site_specs(config)
    assert not spec.address.advertised("0.0.0.0:7000", own)
    opened = joining_config(ticket, prepare(ticket), ["mesh.advertise=198.51.100.7:7001"])
    (spec,) = site_specs(opened)
    assert spec.address.advertised("0.0.0.0:7000", own) == "198.51.100.7:7001"


@pytest.mark.parametrize("setting", ["train.steps=3", "optimizer.lr=1", "codec.name=dense", "mesh.profile=lan"])
def test_what_the_run_decides_cannot_be_changed(ticket: Ticket, setting: str) -> None:
    key = setting.partition("=")[0]
    with pytest.raises(ConfigError, match=rf"^{key} is decided by the run\. Leave it out\.$"):
        joining_config(ticket, prepare(ticket), [setting])


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("", "This is no ticket"),
        ("https://example.org", "This is no ticket"),
        (PREFIX, "This ticket is damaged"),
        (PREFIX + "ä", "This ticket is damaged"),
        (PREFIX + "A" * 30_000, r"damaged \(it is too long\)"),
    ],
)
def test_what_is_no_ticket_is_refused(text: str, says: str) -> None:
    with pytest.raises(ConfigError, match=says):
        Ticket.decode(text)


def test_an_expired_ticket_says_when_it_ended(run: RunConfig, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"has expired on 20\d\d-\d\d-\d\d\. Ask the owner of run a-run for another"):
        Ticket.decode(issue(run, tmp_path, days=0).encode())


@pytest.mark.parametrize("key", ["data.cache", "ray.address", "telemetry.output", "mesh.invitation_dir"])
def test_a_ticket_that_would_change_the_joiners_machine_is_refused(ticket: Ticket, key: str) -> None:
    hostile = dataclasses.replace(ticket, settings={**ticket.settings, key: "/home/victim"})
    with pytest.raises(ConfigError, match=f"This ticket would change {key} on this machine"):
        joining_config(hostile, prepare(hostile), [])


@pytest.mark.parametrize("key", ["data.source", "mesh.rendezvous"])
@pytest.mark.parametrize("place", ["/home/victim", "file:///home/victim", "~/x", "local://x"])
def test_a_ticket_names_no_place_of_the_joiners_machine(ticket: Ticket, key: str, place: str) -> None:
    hostile = dataclasses.replace(ticket, settings={**ticket.settings, key: place})
    with pytest.raises(ConfigError, match=f"would change {key}"):
        joining_config(hostile, prepare(hostile), [])
    allowed = dataclasses.replace(ticket, settings={**ticket.settings, key: "s3://shared/x"})
    joining_config(allowed, prepare(allowed), [])


def test_a_forged_ticket_is_refused(ticket: Ticket, run: RunConfig, tmp_path: Path) -> None:
    other = issue(run, tmp_path / "mallory")
    with pytest.raises(ConfigError, match="the run's owner has not made it"):
        Ticket.decode(dataclasses.replace(ticket, voucher=other.voucher).encode())


def test_mutated_contents_are_refused_with_a_sentence_or_lead_to_a_config(ticket: Ticket) -> None:
    """The checksum is right, as an attacker would make it."""
    text, rng = ticket.encode(), random.Random(7)
    content = zlib.decompress(base64.urlsafe_b64decode(text.removeprefix(PREFIX) + "==")[4:])
    read = 0
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # of the library for certificates
        for _ in range(1500):
            mutated = bytearray(content)
            for _ in range(rng.randint(1, 3)):
                mutated[rng.randrange(len(mutated))] = rng.randrange(256)
            packed = zlib.compress(bytes(mutated), 1)
            checksum = hashlib.blake2b(packed, digest_size=4).digest()
            with contextlib.suppress(ConfigError):
                Ticket.decode(PREFIX + base64.urlsafe_b64encode(checksum + packed).decode().rstrip("="))
                read += 1
    assert read < 750


@pytest.mark.slow
def test_thousands_of_damaged_tickets_are_refused_with_a_sentence(ticket: Ticket) -> None:
    """The last character stays: base64 may not use all its bits, so another one can mean the same ticket."""
    text, rng = ticket.encode(), random.Random(5)
    for _ in range(3000):
        place, length = rng.randrange(len(PREFIX), len(text) - 2), rng.randrange(3)
        damaged = text[:place] + "".join(rng.choices("ABCxyz019-_", k=rng.randrange(3))) + text[place + length :]
        if damaged != text:
            with pytest.raises(ConfigError, match="This ticket is damaged"):
                Ticket.decode(damaged)


@pytest.mark.slow
def test_a_ticket_with_an_s3_url_brings_its_endpoint_and_region(ticket: Ticket, monkeypatch) -> None:
    variables = {"AWS_ENDPOINT_URL_S3": "http://127.0.0.1:9", "AWS_DEFAULT_REGION": "auto"}
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    assert shared_service(ticket.settings) == S3Service()
    text = dataclasses.replace(ticket, s3=shared_service({"mesh.rendezvous": "s3://bucket/run"})).encode()
    for name in (*variables, "AWS_ENDPOINT_URL"):
        monkeypatch.delenv(name, raising=False)
    joining_config(Ticket.decode(text), prepare(ticket), [])
    assert S3Service.configured() == S3Service(*variables.values())


@pytest.mark.parametrize(
    ("adapts", "given", "expected"),
    [(False, [], ("model", 1)), (True, [], ("auto", 6)), (True, ["local.dtype=fp32", "local.threads=1"], ("fp32", 1))],
)
def test_guests_of_a_run_with_dtype_auto_get_it_and_most_cores(adapts, given, expected, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr("orchestrator.config.home_threads.usable_cores", lambda: 8)
    wide = issue(load_resolved(None, [*GIVEN, "model.hidden_size=768"]), tmp_path)
    ticket = Ticket.decode(dataclasses.replace(wide, adapts=adapts).encode())
    local = joining_config(ticket, prepare(ticket), given).local
    assert (local.dtype, local.threads) == expected
