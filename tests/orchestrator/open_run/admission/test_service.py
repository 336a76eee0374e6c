"""A door on loopback, with a made-up status in place of a run."""

import contextlib
import socket
import time
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import pytest

from actors.interface.status import ContributorStatus, MeshStatus, ParticipantStatus, RunPhase, VoteStatus
from actors.participant.storage.state_dir import owner_folder
from actors.transport.connections.version import PROTOCOL
from actors.transport.security.identity import Identity, Owner
from orchestrator.cli.main import main
from orchestrator.config.loading import load
from orchestrator.config.run_config import ConfigError
from orchestrator.environment.installation.versions import VERSION
from orchestrator.open_run.admission import client as client_module
from orchestrator.open_run.admission import port
from orchestrator.open_run.admission.accounts import account_check
from orchestrator.open_run.admission.client import DoorClient, NoDoorError
from orchestrator.open_run.admission.door import account_id
from orchestrator.open_run.admission.files import OwnerFiles
from orchestrator.open_run.admission.line import PublicLine
from orchestrator.open_run.admission.messages import MAX_PADDING, read_request
from orchestrator.open_run.admission.seating import room
from orchestrator.open_run.admission.service import RECENT_S, DoorService, LinkReadings, contributors_settings
from orchestrator.open_run.contributor.account import own_account
from orchestrator.tickets.invitations import write_invitation
from orchestrator.tickets.ticket import Ticket
from tests.ports import free_ports

OPEN = ["run_id=lab", "layout.stages=2", "layout.max_model_share=1", "layout.reserved_stages=[-1]"]


@pytest.fixture(autouse=True)
def own_state(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))


@pytest.fixture
def config():
    return load(None, [*OPEN, "model.vocab_size=256", f"public.listen=127.0.0.1:{free_ports(1)[0]}"])


def status_of(*speeds, **changes):
    """Each stage has members with these speeds."""
    members = [
        ParticipantStatus(f"s{stage}r{n}", stage, "active", 0, 1, False, False, 1, 0.5, speed, "127.0.0.1:1", True)
        for stage, replicas in enumerate(speeds or ([1.0], [1.0]))
        for n, speed in enumerate(replicas)
    ]
    votes = tuple(VoteStatus(one.name, "", 0, "") for one in members)
    plain = MeshStatus(
        "lab", RunPhase.TRAINING, 1, 9, 1, "", "", tuple(members), (), (), {}, votes=votes, has_begun=True
    )
    return replace(plain, **changes)


@contextlib.contextmanager
def opened(config, founders=("founder",)):
    service = DoorService(config, print)
    with service.opened():
        service.begin(config, list(founders))
        service.look(status_of())
        yield service


def line_of(folder=None):
    folder = folder or owner_folder("lab")
    return OwnerFiles(folder).line_for(Owner.load(folder), "lab")


def client_of(folder, name, line=None):
    keys = (Identity.load_or_create(folder / name / part) for part in ("account", "machine"))
    return DoorClient(line or line_of(), name, *keys)


def test_a_ticket_of_the_door_has_neither_a_key_nor_the_labs_own_settings(config, tmp_path):
    with opened(config):
        ticket = Ticket.decode(client_of(tmp_path, "Zoë").ask("ticket").ticket)
    assert ticket.voucher.key == b""
    assert not any(key.startswith(("checkpoint.url", "public.")) for key in ticket.settings)


def test_names_of_the_run_itself_are_refused_and_a_revoked_founder_returns_with_a_resume(config, tmp_path):
    with opened(config) as service:
        assert all(client_of(tmp_path, name).ask("ticket").final for name in ("Door", "door2", "S0R0"))
        service.look(status_of(revoked=("s0r0", "Guest")))
    assert list(OwnerFiles(owner_folder("lab")).revoked.read()) == ["Guest"]


def test_a_machine_that_never_begins_to_compute_keeps_the_queue_for_an_hour(config, tmp_path):
    with opened(config) as service:
        for now, has_room in ((0.0, False), (3601.0, True)):
            service._clock = partial(float, time.time() + now)
            service.look(status_of(without_stage=("door_Bo-0-0000",)))
            assert bool(client_of(tmp_path, "Ada").ask("ticket").ticket) == has_room


def test_credentials_in_a_url_stay_with_the_founders(config, monkeypatch):
    monkeypatch.setattr("orchestrator.open_run.admission.service.unchecked_sources", lambda data: [])
    data = replace(config.data, source="https://lab:secret@data.example/shards")
    assert "secret" not in str(contributors_settings(replace(config, data=data), print))


def test_a_ban_outlives_a_resume_and_a_new_name_and_a_pardon_lifts_it(config, tmp_path):
    with opened(config) as service:
        ada, bo = client_of(tmp_path, "Ada"), client_of(tmp_path, "Bo")
        cheats = tuple(
            ContributorStatus(f"door_{one.name}-0-0000", account_id(one.account.peer_id), 0, is_convicted=True)
            for one in (ada, bo)
        )
        service.look(status_of(contributors=cheats))
        service.look(status_of(contributors=cheats[:1]))
    with opened(config, ["another"]):
        assert "wrong work" in replace(ada, name="Eve").ask("ticket").refusal
        assert bo.ask("ticket").ticket


def test_revoking_a_public_name_removes_all_machines_of_its_account(config, tmp_path):
    with opened(config) as service:
        ada = client_of(tmp_path, "Ada")
        machines = [
            ContributorStatus(f"door_{name}-0-0000", account_id(ada.account.peer_id), 0) for name in ("Ada", "A")
        ]
        statements = service.look(status_of(contributors=tuple(machines), revoked=("ada",)))
        assert all(any(one.name.encode() in statement for statement in statements) for one in machines)
    with opened(config):
        assert ada.ask("terms").final


def test_revoking_somebody_in_the_queue_bans_the_account_under_any_later_name(config, tmp_path):
    with opened(config) as service:
        ada, bo, cy = (client_of(tmp_path, name) for name in ("Ada", "Bo", "Cy"))
        assert ada.ask("ticket").ticket and bo.ask("ticket").place and cy.ask("ticket").place
        assert replace(cy, name="Cyril").ask("ticket").place
        service.look(status_of(revoked=("Bo", "Cy")))
    with opened(config, ["another"]):
        assert "banned" in replace(bo, name="Bobby").ask("ticket").refusal
        assert not replace(cy, name="Cyril").ask("ticket").refusal


def test_a_taken_name_is_refused_before_its_machine_is_measured(config, tmp_path):
    with opened(config):
        assert client_of(tmp_path, "Ada").ask("ticket").ticket
        answer = client_of(tmp_path, "ada").ask("terms")
    assert answer.final and "somebody else is called" in answer.refusal


def test_a_revocation_keeps_the_remark_that_the_lab_has_written_for_the_same_account(config, tmp_path):
    with opened(config) as service:
        account = account_id(client_of(tmp_path, "Ada").account.peer_id)
        path = owner_folder("lab") / "door" / "bans.txt"
        path.write_text(f"{account} has insulted others, see the mail of 3 May\n")
        service.look(status_of(contributors=(ContributorStatus("door_Ada-0-0000", account, 0),), revoked=("ada",)))
        assert path.read_text() == f"{account} has insulted others, see the mail of 3 May\n"


def test_a_closed_line_admits_nobody_new_and_its_replacement_does(config, tmp_path, capsys):
    with opened(config) as service:
        assert main(["ticket", "lab", "--public"]) == main(["ticket", "lab", "--public"]) == 0
        (printed,) = set(capsys.readouterr().out.splitlines())
        first = PublicLine.decode(printed.split()[-1])
        member = client_of(tmp_path, "Ada", first)
        assert member.ask("ticket").ticket
        assert main(["ticket", "lab", "--replace"]) == 0
        second = PublicLine.decode(capsys.readouterr().out.split()[-1])
        assert [first.revoked_as.encode() in one for one in service.look(status_of())] == [True]
        assert service.news.line == second.encode()
        assert "closed this line" in client_of(tmp_path, "Bo", first).ask("ticket").refusal
        assert client_of(tmp_path, "Bo", second).ask("ticket").place
        assert member.ask("ticket").ticket


def test_a_run_without_reserved_stages_has_no_public_line(capsys):
    Owner.create(owner_folder("closed"))
    assert main(["ticket", "closed", "--public"]) == 2
    assert "layout.reserved_stages" in capsys.readouterr().err


def test_a_site_without_the_owners_key_admits_while_the_owners_door_is_closed(tmp_path):
    ports = free_ports(2)
    settings = [
        *OPEN,
        "layout.replicas=1",
        "layout.holders=0",
        "model.vocab_size=256",
        f"mesh.invitation_dir={tmp_path / 'sent'}",
    ]
    members = write_invitation(load(None, settings[:-1]), tmp_path / "sent", ["192.0.2.1:7000", "192.0.2.2:7000"])
    (tmp_path / "sent" / "owner").rename(tmp_path / "owner")
    line = PublicLine.signed(Owner.load(tmp_path / "owner"), "lab", 1, tuple(f"127.0.0.1:{one}" for one in ports))
    site = load(None, [*settings, f"mesh.participants=[{members[1].name}]", f"public.listen=127.0.0.1:{ports[1]}"])
    with opened(site) as service:
        assert Ticket.decode(client_of(tmp_path, "Ada", line).ask("ticket").ticket).name.startswith("door2_Ada-")
        service.look(status_of(revoked=(line.revoked_as,)))
        assert client_of(tmp_path, "Bo", line).ask("ticket").final


def test_an_old_release_is_told_which_one_it_needs(config, tmp_path, monkeypatch):
    monkeypatch.setattr(client_module, "PROTOCOL", 17)
    with opened(config):
        assert f"Tessera {VERSION} (protocol {PROTOCOL}). Install" in client_of(tmp_path, "Ada").ask("terms").refusal


def test_the_door_of_another_owner_is_not_believed_and_garbage_gets_no_answer(config, tmp_path):
    with opened(config):
        doors = line_of().doors
        other = PublicLine.signed(Owner.create(tmp_path / "other"), "lab", 1, doors)
        with pytest.raises(NoDoorError, match="another run answers"):
            client_of(tmp_path, "Ada", other).ask("ticket")
        for garbage in (b"GET / HTTP/1.1\r\n\r\n", b"\0\0\0\x50" + b"{" * 80):
            with socket.create_connection(("127.0.0.1", int(doors[0].rpartition(":")[2]))) as connection:
                connection.sendall(garbage)
                with contextlib.suppress(ConnectionResetError):
                    assert connection.recv(100) == b""
        assert client_of(tmp_path, "Ada").uplink_mbps() > 0


def test_every_changed_character_of_a_line_is_noticed(tmp_path):
    text = PublicLine.signed(Owner.create(tmp_path), "lab", 1, ("lab.example:7480",)).encode()
    assert PublicLine.decode(f" {text[:50]}\n{text[50:]} ").doors == ("lab.example:7480",)
    for place in range(len("tessera-open1-"), len(text) - 1):
        for damaged in (text[:place], text[:place] + "AB"[text[place] == "A"] + text[place + 1 :]):
            with pytest.raises(ConfigError, match="damaged"):
                PublicLine.decode(damaged)


@pytest.mark.parametrize(
    ("speeds", "changes", "free"),
    [
        (([1.0], [1.0]), {}, 1),
        (([1.0] * 3, [1.0]), {}, 0),
        (([1.0] * 6, [10.0]), {}, 2),
        (([1.0] * 6, [10.0]), {"without_stage": ("x",)}, 1),
        (([1.0] * 12, [10.0]), {}, 1),
        (([1.0] * 16, [100.0]), {}, 0),
        (([1.0], [1.0]), {"phase": RunPhase.PAUSED}, 0),
    ],
)
def test_a_run_takes_as_many_as_its_replicas_feed_and_as_make_it_faster(config, speeds, changes, free):
    assert room(config, status_of(*speeds, **changes)) == free


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_list_of_accounts_has_names_keys_or_both_and_is_read_again(tmp_path, encoding):
    path = tmp_path / "accounts.txt"
    path.write_text(f"# people\r\nZoë\r\nBo, {'b' * 64}\r\n{'C' * 64}  # any name\r\n", encoding)
    check = account_check(f"list:{path}")
    allowed = [("zoë", "1" * 64), ("Bo", "b" * 64), ("Cy", "c" * 64)]
    assert [check(*one) for one in allowed] == [""] * 3
    assert f"Bo {'1' * 64}" in check("Bo", "1" * 64)
    path.write_text("Bo\n")
    assert not check("Bo", "1" * 64)


@pytest.mark.parametrize("setting", ["list:missing.txt", "list:", "unknown:x"])
def test_accounts_that_cannot_be_used_are_one_sentence(setting):
    with pytest.raises(ConfigError, match=r"public\.accounts"):
        account_check(setting)


def test_an_account_keeps_its_name_and_moves_to_another_machine_as_one_file(tmp_path, monkeypatch):
    first = own_account("Ada")
    assert (own_account().name, own_account().id) == ("Ada", first.id)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "second"))
    assert (own_account("", str(first.identity.key_path)).name, own_account().id) == ("Ada", first.id)
    for name in ("<b>", "Ada Lovelace", "-x", "x" * 33):
        with pytest.raises(ConfigError, match="--name"):
            own_account(name)


def test_a_resume_repeats_many_bans_in_portions_and_the_door_knows_all_at_once(config, tmp_path):
    names = [f"Spam{number:04}" for number in range(1200)]
    with opened(config) as service:
        service.look(status_of(revoked=tuple(names)))
    with opened(config, ["another"]) as service:
        assert client_of(tmp_path, names[-1]).ask("ticket").final
        portions = [len(service.look(status_of(revoked=tuple(names[:known])))) for known in (0, 500, 1000, 1200)]
    assert portions == [500, 500, 200, 0]


def test_terms_and_tickets_have_the_splits_of_shards(config, tmp_path):
    with opened(replace(config, data=replace(config.data, splits=["held out"]))):
        client = client_of(tmp_path, "Ada")
        sent = [client.ask("terms").terms.settings, Ticket.decode(client.ask("ticket").ticket).settings]
    assert ["data.splits" in settings for settings in sent] == [True, True]


def probe(name, padding=MAX_PADDING):
    return SimpleNamespace(key=name, machine=name, padding=padding)


def send_fast_to_another(service):
    service._links.note(time.time(), probe("Cy"), "far away", 1e9, 1e9)


def test_a_low_downlink_is_believed_only_if_the_door_has_just_sent_faster_to_another():
    links = LinkReadings()
    assert links.note(0, probe("Ada"), "a", 100, 8) == 0
    assert links.note(1, probe("Ada"), "a", 100, 4) == 0
    assert links.note(2, probe("Bo"), "b", 100, 7) == 0
    assert links.of(probe("Bo")) == (100, 100)
    assert links.note(3, probe("Cy"), "c", 100, 300) == 300
    assert links.note(4, probe("Di"), "d", 100, 8) == 8
    assert links.of(probe("Di")) == (100, 8)
    assert links.note(4 + RECENT_S, probe("Di"), "d", 100, 50) == 0
    assert links.of(probe("Di")) == (100, 100)


def test_the_door_keeps_the_best_recent_rate_of_each_direction_but_no_burst():
    links = LinkReadings()
    for now, (padding, up, down) in enumerate([(1000, 900, 900), (MAX_PADDING, 50, 60), (1000, 900, 900)]):
        links.note(now, probe("Ada", padding), "a", up, down)
    links.note(3, probe("Ada"), "a", 20, 200)
    links.note(4, probe("Ada"), "a", 10, 0)
    assert links.of(probe("Ada")) == (50, 200)
    links.note(4 + RECENT_S, probe("Ada"), "a", 10, 30)
    assert links.of(probe("Ada")) == (10, 30)


def test_downlinks_are_measured_one_at_a_time(config, tmp_path, monkeypatch):
    monkeypatch.setattr(port, "TURN_S", 0.01)
    with opened(config) as service:
        client = client_of(tmp_path, "Ada")
        send_fast_to_another(service)
        assert client.uplink_mbps() and client.down_mbps
        others = []
        read = client_module._read

        def read_after_another(connection, size, deadline):
            if size == 500 and not others:  # the door is sending its padding to Ada
                monkeypatch.setattr(port, "source_of", lambda host: "another home")
                others.append(client_of(tmp_path, "Bo").ask("news", 2000))
            return read(connection, size, deadline)

        monkeypatch.setattr(client_module, "_read", read_after_another)
        assert client.ask("news", 1000).down_mbps
    assert others[0].up_mbps and not others[0].down_mbps


@pytest.mark.parametrize(
    ("measured", "shares", "refusal"),
    [
        ((400, 400), (0, 0), ""),
        ((400, 400), (200, 200), ""),
        ((400, 400), (50, 200), "uplink of 50 "),
        ((400, 400), (200, 50), "downlink of 50 "),
        ((400, 40), (0, 0), "downlink of 40 "),
        ((40, 400), (1000, 0), "uplink of 40 "),
        ((0, 0), (50, 0), "uplink of 50 "),  # the door has not measured this further card of a machine
    ],
)
def test_the_cards_of_a_machine_count_with_their_shares_of_its_link(config, tmp_path, measured, shares, refusal):
    with opened(config) as service:
        service._door.needed_mbps = 100
        send_fast_to_another(service)
        client = client_of(tmp_path, "Ada")
        client.exchange = lambda door, request, padding: service._respond(read_request(request[4:]), "", *measured)[4:]
        client.limit_mbps, client.down_limit_mbps = shares
        answer = client.ask("ticket")
    assert refusal in answer.refusal and bool(answer.ticket) != bool(refusal)
