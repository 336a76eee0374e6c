"""How labs name their relay's new address. The clubs are those of releases, and no relay runs."""

from __future__ import annotations

import shutil
from types import SimpleNamespace

import pytest

from orchestrator.club import runner
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.folder.moved_relay import present_relays
from orchestrator.club.network.asking import Network
from tests.releases import switched_labs
from tests.releases.conftest import FOLDER
from tests.releases.labs import RELAY, job_config, site_folder

pytestmark = pytest.mark.slow

SECOND = "127.0.0.1:2"
THIRD = "127.0.0.1:3"


@pytest.fixture
def without_run(monkeypatch):
    """A command ends where it would begin to wait for the other labs."""
    monkeypatch.setattr(runner, "_take_part", lambda *given: 0)


@pytest.fixture
def switched(trained, tmp_path):
    """Labs with several cuts."""
    (tmp_path / "switched").mkdir()
    trained.homes = switched_labs.unpack_switched_labs(tmp_path / "switched")
    return trained


def relays_of(nodes, lab):
    return present_relays(ClubFolder.at(site_folder(nodes.at(lab))))


def test_a_login_node_leaves_its_mail_at_the_new_relay_and_the_next_job_meets_there(trained, monkeypatch):
    called = []
    monkeypatch.setattr(Network, "exchange_at_relay", lambda self, identity, relay, letter: called.append(relay) or {})
    for lab in ("east", "north"):
        assert f"at {SECOND} from now on" in trained.run(lab, f"set labs mesh.relay={SECOND}")
        mesh = job_config(trained.at(lab)).mesh
        assert [*filter(None, [mesh.relay]), *mesh.relays] == [SECOND]
    assert called == [SECOND, SECOND]
    assert job_config(trained.at("east")).mesh.contacts[0] == SECOND


@pytest.mark.parametrize(
    ("line", "said"),
    [
        (f"set labs mesh.relay={SECOND} train.steps=90", "Give mesh.relay alone"),
        ("set labs mesh.relay=0.0.0.0:2", "mesh.relay: "),
        ("set labs mesh.relay=relay:port", "relay:port"),
        (f"join --approve labs --address {SECOND}", "only settings such as data.source"),
    ],
)
def test_an_address_that_would_have_no_effect_is_refused(trained, line, said):
    assert said in trained.run("east", line, code=2)
    assert relays_of(trained, "east") == (RELAY,)


@pytest.mark.usefixtures("without_run")
@pytest.mark.parametrize(
    ("lab", "flag"), [("east", "join --address"), ("north", "join --address"), ("north", "host --relay")]
)
def test_the_flag_of_a_job_holds_until_another_address_is_named(switched, monkeypatch, lab, flag):
    switched.run(lab, f"{flag} {SECOND}")
    switched.run(lab, flag.split()[0])
    assert relays_of(switched, lab) == (SECOND,)
    switched.run(lab, f"set labs mesh.relay={THIRD}")
    with monkeypatch.context() as requeued:
        requeued.setattr("orchestrator.club.system.System.place", SimpleNamespace(job="7", requeues="1"))
        switched.run(lab, f"{flag} {SECOND}")
    assert relays_of(switched, lab) == (THIRD,)
    switched.run(lab, f"{flag} {switched_labs.RELAY}")
    assert relays_of(switched, lab) == (switched_labs.RELAY,)


@pytest.mark.usefixtures("without_run")
def test_a_host_with_cuts_cannot_leave_the_relay_for_a_port_of_its_own(switched):
    assert f"give --relay {SECOND}" in switched.run("north", f"host --address {SECOND}", code=2)


def test_a_successor_names_the_new_relay_in_its_request(switched):
    switched.run("south", f"host --take-over --relay {SECOND}")
    assert relays_of(switched, "south") == (SECOND,)


def test_join_at_a_former_host_keeps_the_settings_of_its_network(switched, monkeypatch):
    taken = []
    monkeypatch.setattr(runner, "is_succeeded", lambda training: True)
    monkeypatch.setattr(runner, "_take_part", lambda kind, folder, own, *given: taken.append(own.mesh) or 0)
    network = f"mesh.relays=[{SECOND}] mesh.listen=127.0.0.2 mesh.advertise=none"
    switched.run("north", f"join labs {network} mesh.idle_limit_s=77")
    (mesh,) = taken
    assert mesh.advertise == "none"
    assert (mesh.relays, mesh.idle_limit_s, mesh.listen.partition(":")[0]) == ([SECOND], 77, "127.0.0.2")


def test_a_stored_move_is_read(switched):
    shutil.copy(FOLDER / "relay.addresses", site_folder(switched.at("east")))
    assert relays_of(switched, "east") == ("127.0.0.1:47671",)
