"""Invitations: which addresses they accept, which configs they fit, and where invited participants listen."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from actors.interface.listen_address import ListenAddress
from orchestrator.config.loading import load
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.run.participants.addresses import check_cluster_addresses
from orchestrator.run.participants.specs import initial_specs
from orchestrator.tickets.invitations import write_invitation
from orchestrator.tickets.roster import ROSTER
from orchestrator.tickets.site_tickets import checked_roster, site_specs

HOMES = ["203.0.113.5:7000", "home.example:7001"]
TWO = ["run_id=r", "layout.stages=2", "layout.replicas=1", "layout.max_model_share=1", "model.vocab_size=9"]


def config(*settings: str) -> RunConfig:
    return load(None, [*TWO, *settings])


@pytest.fixture
def bundle(tmp_path: Path) -> Path:
    write_invitation(config(), tmp_path / "bundle", HOMES)
    return tmp_path / "bundle"


def listening(bundle: Path, *settings: str) -> list[ListenAddress]:
    """Return where the participants of a site listen."""
    given = config(f"mesh.invitation_dir={bundle}", *settings)
    return [spec.address for spec in site_specs(given)]


@pytest.mark.parametrize(
    ("addresses", "says"),
    [
        ([], "has 2 participants, but --address was given 0 times"),
        (HOMES[:1], "has 2 participants, but --address was given 1 times"),
        ([HOMES[0], "a:http"], "--address: 'a:http' is not host:port"),
        ([HOMES[0], "a:99999"], "port from 1 to 65535"),
        ([HOMES[0], "::1:7000"], "needs brackets"),
        ([HOMES[0], HOMES[0]], "203.0.113.5:7000 is given to more than one participant"),
        (["home:7000", "HOME:07000"], "home:7000 is given to more than one participant"),
        ([HOMES[0], "0.0.0.0:7000"], "0.0.0.0 means all interfaces"),
        ([HOMES[0], "127.0.0.1:7000"], "127.0.0.1 reaches only its own machine"),
    ],
)
def test_unusable_addresses_are_refused_before_a_key_is_made(addresses: list[str], says: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError) as caught:
        write_invitation(config(), tmp_path / "bundle", addresses)
    assert says in str(caught.value)
    assert "\n" not in str(caught.value)
    assert not (tmp_path / "bundle").exists()


@pytest.mark.parametrize("setting", ["layout.stages=3", "layout.replicas=2", "layout.stages=1"])
def test_an_invitation_for_another_layout_is_refused(setting: str, bundle: Path) -> None:
    with pytest.raises(ConfigError, match="was made for another layout"):
        checked_roster(config(f"mesh.invitation_dir={bundle}", setting))


@pytest.mark.parametrize(
    "change",
    [{"address": "a:http"}, {"address": None}, {"address": "0.0.0.0:7000"}, {"address": HOMES[1]}, {"stage": "0"},
     {"name": 3}, {"unknown": 1}],
)  # fmt: skip
def test_a_damaged_roster_is_refused(change: dict[str, Any], bundle: Path) -> None:
    roster = json.loads((bundle / ROSTER).read_text())
    roster["members"][0].update(change)
    (bundle / ROSTER).write_text(json.dumps(roster))
    with pytest.raises(ConfigError, match="cannot be read as a roster"):
        checked_roster(config(f"mesh.invitation_dir={bundle}"))


def test_an_invited_participant_binds_all_interfaces_and_advertises_its_invitation(bundle: Path) -> None:
    assert listening(bundle) == [
        ListenAddress("0.0.0.0", 7000, "203.0.113.5", 7000),
        ListenAddress("0.0.0.0", 7001, "home.example", 7001),
    ]


def test_a_run_with_loopback_invitations_is_not_reachable_from_outside(tmp_path: Path) -> None:
    write_invitation(config(), tmp_path, ["127.0.0.1:7000", "[::1]:7000"])
    assert listening(tmp_path) == [
        ListenAddress("127.0.0.1", 7000, "127.0.0.1", 7000),
        ListenAddress("::1", 7000, "::1", 7000),
    ]


def test_one_participant_can_have_another_port_behind_a_router(bundle: Path) -> None:
    (second,) = [name for name in sorted(path.name for path in bundle.iterdir() if path.is_dir())][:1]
    only = f"mesh.participants=[{second}]"
    (address,) = listening(bundle, only, "mesh.listen=192.168.1.2:9000", "mesh.advertise=198.51.100.7:443")
    assert address == ListenAddress("192.168.1.2", 9000, "198.51.100.7", 443)
    with pytest.raises(ConfigError, match="sets the port of one participant, but several run at this site"):
        listening(bundle, "mesh.listen=0.0.0.0:9000")


def test_a_loopback_address_is_not_advertised_to_other_sites(bundle: Path) -> None:
    with pytest.raises(ConfigError, match=r"mesh.advertise: 127.0.0.1 reaches only its own machine"):
        listening(bundle, "mesh.advertise=127.0.0.1")


@pytest.mark.parametrize(
    ("setting", "says"),
    [
        ("mesh.advertise=0.0.0.0", "mesh.advertise: 0.0.0.0 means all interfaces"),
        ('mesh.advertise="::"', "mesh.advertise: :: means all interfaces"),
        ("mesh.listen=a/b", "mesh.listen: 'a/b' is neither a host name nor an IP address."),
        ("mesh.listen=0.0.0.0:7000", "must have no port"),
    ],
)
def test_a_useless_address_setting_is_refused(setting: str, says: str) -> None:
    with pytest.raises(ConfigError) as caught:
        config(setting)
    assert says in str(caught.value)


def test_participants_of_one_cluster_use_the_addresses_of_their_ray_nodes() -> None:
    assert {spec.address for spec in initial_specs(config())} == {ListenAddress()}
    assert ListenAddress().advertised("10.0.0.7:4000", "10.0.0.7") == "10.0.0.7:4000"
    assert ListenAddress("0.0.0.0").advertised("0.0.0.0:4000", "10.0.0.7") == "10.0.0.7:4000"
    assert ListenAddress("::").advertised("[::]:4000", "10.0.0.7") == "10.0.0.7:4000"
    assert ListenAddress("0.0.0.0", 9000, "home", 443).advertised("0.0.0.0:9000", "10.0.0.7") == "home:443"


@pytest.mark.parametrize(
    ("settings", "leaves"),
    [
        ([], False),
        (["mesh.listen=0.0.0.0"], True),
        (["mesh.advertise=home.example"], True),
        (["mesh.advertise=localhost"], False),
    ],
)
def test_a_simulation_leaves_loopback_only_for_other_machines(settings: list[str], leaves: bool) -> None:
    assert {spec.address.expects_other_machines for spec in initial_specs(config(*settings))} == {leaves}


@pytest.mark.parametrize("setting", ["mesh.listen=127.0.0.1", "mesh.advertise=10.0.0.7"])
def test_one_address_for_all_machines_of_a_cluster_is_refused(setting: str) -> None:
    mesh = config(setting).mesh
    check_cluster_addresses(mesh, ["10.0.0.7", "10.0.0.7"])
    with pytest.raises(ConfigError, match=r"the Ray cluster has 2\. Leave it at auto"):
        check_cluster_addresses(mesh, ["10.0.0.7", "10.0.0.8"])
    check_cluster_addresses(config("mesh.listen=0.0.0.0").mesh, ["10.0.0.7", "10.0.0.8"])
