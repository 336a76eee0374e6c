"""What a door makes of look-alikes and of the lab's own files, and what it tells the lab and its contributors."""

import contextlib
from dataclasses import replace

import pytest

from actors.interface.status import ContributorStatus, RunPhase
from actors.participant.storage.state_dir import owner_folder
from actors.transport.connections.version import PROTOCOL
from orchestrator.config.loading import load
from orchestrator.config.run_config import ConfigError
from orchestrator.open_run.admission import preflight
from orchestrator.open_run.admission.accounts import account_check
from orchestrator.open_run.admission.door import Admitted, Applicant, Door, DoorState, Refused, account_id
from orchestrator.open_run.admission.files import OwnerFiles
from orchestrator.open_run.admission.messages import Request
from orchestrator.open_run.admission.service import DoorService
from orchestrator.open_run.operate.public_line import print_public_line
from orchestrator.open_run.public_page.credit import Leaderboard
from tests.orchestrator.open_run.admission.test_service import OPEN, line_of, status_of
from tests.ports import free_ports

ADA = "a" * 64
EVE = "e" * 64


@pytest.fixture(autouse=True)
def own_state(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))


@contextlib.contextmanager
def opened(*settings, said=None):
    listen = f"public.listen=127.0.0.1:{free_ports(1)[0]}"
    config = load(None, [*OPEN, "model.vocab_size=256", listen, *settings])
    service = DoorService(config, print if said is None else said.append)
    with service.opened():
        service.begin(config, ["founder"])
        service.look(status_of())
        yield service


def ask(service, name, key=EVE, wants="ticket"):
    request = Request(wants=wants, line=line_of().encode(), name=name, key=key, machine=key, level=PROTOCOL, nonce="")
    return service.answer(request, "192.0.2.1")


def second_name(first, second):
    """Return what a restarted door answers to another account."""
    door = Door(0.0, "door", 0, "")
    door.look(0.0, 9, ())
    door.ask(0.0, Applicant("first", ADA, first, ""))
    door = Door(0.0, "door", 0, "", door.state)
    door.look(0.0, 9, ())
    return door.ask(0.0, Applicant("second", EVE, second, ""))


@pytest.mark.parametrize(
    ("first", "second"),
    [("Ada", twin) for twin in ("\u0410da", "Ad\u0430", "Ada\u034f", "A\u3164da", "\u0391da", "ADA")]
    + [("Ben", "\u0412en"), ("\u0412en", "Ben"), ("Alan", "AIan"), ("Bob", "B0b"), ("Ian", "ian")],
)
def test_a_look_alike_of_a_known_name_is_refused(first, second):
    assert isinstance(second_name(first, second), Refused)


@pytest.mark.parametrize(("first", "second"), [("Ali", "All"), ("Zoe", "Zoë"), ("Иван", "Ivan"), ("李明", "李朋")])
def test_names_that_only_are_similar_are_admitted(first, second):
    assert isinstance(second_name(first, second), Admitted)


def test_look_alikes_that_an_earlier_release_has_admitted_keep_their_names():
    door = Door(0.0, "door", 0, "", DoorState(names={"ada": "first", "\u0430da": "second"}))
    assert not isinstance(door.ask(0.0, Applicant("second", EVE, "\u0410da", "")), Refused)


def test_names_that_a_ban_would_mistake_are_refused():
    names = ("door_Ada-0-abcd", "DOOR2_Ada-10-AB01", "d\u043eor_Ada-0-abcd", "f\u043eunders", "\u3164", "s0r\u039f")
    with opened() as service:
        assert [name for name in names if not ask(service, name).final] == []
        assert ask(service, "doorman").ticket


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
@pytest.mark.parametrize("entry", ["Ada", "ADA spam", account_id(ADA).upper(), f"{account_id(ADA)[:6]}, Ada", ADA])
def test_each_way_to_name_an_account_bans_it(entry, encoding):
    said = []
    with opened(said=said) as service:
        assert ask(service, "Ada", ADA).ticket
        (owner_folder("lab") / "door" / "bans.txt").write_text(f"# mine\r\n{entry}\r\n", encoding)
        machine = ContributorStatus("door_Ada-0-0000", account_id(ADA), 0)
        assert len(service.look(status_of(contributors=(machine,)))) == 1
        assert "banned" in ask(service, "Other", ADA).refusal
        assert not ask(service, "Eve").refusal
    assert said == []


def test_a_second_name_on_a_line_of_bans_is_not_taken_for_a_remark_silently():
    said = []
    people = [("Ada", ADA), ("Eve", EVE)]
    with opened(said=said) as service:
        machines = [ContributorStatus(f"door_{name}-0-0000", account_id(key), 0) for name, key in people]
        (owner_folder("lab") / "door" / "bans.txt").write_text("Ada, Eve\n")
        assert len(service.look(status_of(contributors=tuple(machines)))) == 1
    assert ["bans only the first of its names" in line for line in said] == [True]


def test_a_name_that_another_door_has_admitted_is_taken_here_too():
    with opened() as service:
        service.look(status_of(contributors=(ContributorStatus("door2_Ada-0-0000", account_id(ADA), 0),)))
        assert "somebody else is called" in ask(service, "\N{CYRILLIC CAPITAL LETTER A}da", EVE).refusal
        assert not ask(service, "Ada", ADA).refusal


def test_a_row_that_the_page_omits_is_not_answered_as_no_credit():
    with opened() as service:
        service.credit.leaderboard = Leaderboard.of([], omitted=5)
        assert ask(service, "Ada", wants="news").ranked == 0


def test_a_line_that_bans_nobody_is_named_once_and_stays_in_the_file():
    said = []
    path = owner_folder("lab") / "door" / "bans.txt"
    with opened(said=said) as service:
        path.write_text("# one\n# two\n<b>\nMallory\n")
        cheat = ContributorStatus("door_Ada-0-0000", account_id(ADA), 0, is_convicted=True)
        for _ in range(3):
            service.look(status_of(contributors=(cheat,)))
        assert "banned" in ask(service, "mallory").refusal
    assert [line[:6] for line in said] == ["Line 3", "Line 4"]
    assert path.read_text() == f"# one\n# two\n<b>\nMallory\n{account_id(ADA)} Ada convicted\n"


@pytest.mark.parametrize(
    "text",
    [
        f"name,key\nAda,{ADA}\n",
        f"Ada,ada@example.org,{ADA}\nBo,met at a conference\n",
        f"Timestamp,Your name,Your key\n2026-05-03,Ada,{ADA}\n",
        f'Email;Public key;Name;Notes\nada@example.org;{ADA};Ada;"two cards; fast"\n',
        f"Ada,{ADA},met at the fair\n",
        f"Ada: {ADA}\n",
    ],
)
def test_a_list_of_accounts_may_be_a_table(tmp_path, text):
    (tmp_path / "list").write_text(text)
    said = []
    check = account_check(f"list:{tmp_path / 'list'}", said.append)
    assert not check("Ada", ADA)
    assert check("Ada", EVE) and check("name", EVE)
    assert said == []


def test_an_entry_that_admits_nobody_and_a_missing_list_are_each_named_once(tmp_path):
    (tmp_path / "list").write_text(f"Ada\nbo@example.org\n{ADA[:-1]}\n")
    said = []
    check = account_check(f"list:{tmp_path / 'list'}", said.append)
    (tmp_path / "list").unlink()
    assert [check("Ada", ADA) for _ in range(3)] == [""] * 3
    assert ["line 2 admits nobody" in said[0], "1 more" in said[0], len(said)] == [True, True, 2]


def test_answers_have_the_page_the_state_and_the_costs(monkeypatch):
    monkeypatch.setattr(preflight, "site_warnings", lambda url, **options: [])
    with opened("public.url=https://lab.example/run") as service:
        answer = ask(service, "Ada", wants="terms")
        assert (answer.page, answer.state, answer.rank) == ("https://lab.example/run/", "training", 0)
        assert min(answer.terms.gb_per_day, answer.terms.memory_gib, answer.terms.card_gib, answer.terms.disk_gb) > 0
        service.look(status_of(phase=RunPhase.STOPPED))
        assert ask(service, "Ada", wants="news").state == "stopped"


@pytest.mark.parametrize("door", ["192.168.1.5:7480", "100.64.0.9:7480", "[fd00::1]:7480", "head:7480", "a.svc:7480"])
def test_a_private_door_is_no_invitation_to_anybody(door, capsys):
    said = []
    with opened(f"public.doors=['{door}']", "mesh.profile=wan", said=said):
        print_public_line("lab", "")
    for told in (said[0], capsys.readouterr().err):
        assert "public.doors" in told and "mesh.advertise" in told and "Anybody" not in told


def test_anybody_can_contribute_only_while_the_door_is_open(capsys):
    with opened("public.doors=[lab.example:7480]", "mesh.advertise=lab.example"):
        print_public_line("lab", "")
        assert capsys.readouterr().err.splitlines()[0].startswith("Anybody")
        assert OwnerFiles(owner_folder("lab")).note().warnings == ()
    print_public_line("lab", "")
    told = capsys.readouterr().err
    assert "admission server is closed" in told and "Anybody" not in told


def test_private_founders_behind_a_public_door_are_named():
    config = load(None, [*OPEN, "mesh.listen=10.0.0.2"])
    assert "10.0.0.2" in preflight.founder_warnings(config, ["lab.example:7480"])[0]


@pytest.mark.parametrize(
    ("install", "words"),
    [
        ("none", "no way to install"),
        ("https://lab.example/tessera.git", "no @tag"),
        ("https://lab.example/tessera_train-0.1.0-py3-none-any.whl", "no wheel of Tessera"),
        ("https://lab.example/tessera.git@v1", ""),
        ("own", ""),
    ],
)
def test_a_page_must_install_a_release_that_the_run_accepts(tmp_path, install, words):
    config = load(None, [*OPEN, f"public.page={tmp_path}", "public.url=https://lab.example/"])
    warnings = preflight.page_warnings(replace(config, public=replace(config.public, install=install)))
    assert [words in warning for warning in warnings] == [True] * bool(words)


def test_a_run_does_not_start_over_a_homepage(tmp_path):
    (tmp_path / "index.html").write_text("<h1>Our lab</h1>")
    with pytest.raises(ConfigError, match="not Tessera's"), opened(f"public.page={tmp_path}"):
        pass
