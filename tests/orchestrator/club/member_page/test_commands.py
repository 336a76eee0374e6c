"""A member runs her club from her page. The real restart of the host is in tests/system/test_club_versions.py."""

from __future__ import annotations

import io
import re
import time
import zipfile
from types import SimpleNamespace

import pytest

from actors.limits.allowance import LEAVE
from checkpoint.kept import has_wish
from checkpoint.storage.store import Store
from orchestrator.club import this_machine
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.member_page.access import OWN_KEY, key_path
from orchestrator.club.member_page.command_routes import KINDS, CommandRoutes
from orchestrator.club.member_page.jobs import Jobs
from orchestrator.club.versions.contributions import Contributions
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.environment.output.console import PlainConsole
from orchestrator.run.ending.errors import TerminatedError
from orchestrator.run.ending.interrupts import INTERRUPTED
from orchestrator.tickets.joining.role import RunEnded
from orchestrator.trustees.consent import pending_requests
from tests.orchestrator.club.homes import copy_kept_files
from tests.orchestrator.club.member_page.conftest import opened
from tests.orchestrator.inference.gateway.support import until
from tests.releases.clubs import site_folder

pytestmark = pytest.mark.connected
OF_THE_HOST = ["invite", "train", "serve", "abandon"]
ROUTES = [*OF_THE_HOST, "backup", "export", "export/withdraw", "file/send"]
ROUTES += [f"{kind}/{action}" for kind in KINDS for action in ("stop", "close")]
BEDS = "id,notes\n" + "".join(f"{number},Die Größe des Beets {number} ist gut für Rüben.\n" for number in range(40))


def ask(page, route, **form):
    """Return why the page refuses it, or an empty text."""
    return page.call(f"/api/commands/{route}", form)[1].get("error", {}).get("message", "")


def test_a_phone_and_a_foreign_page_can_run_and_see_no_command(host_page, finish):
    page = host_page
    phone = {"Authorization": f"Bearer {page.keys.create('phone')}", "Host": "192.168.1.2:7471"}
    for headers, status in ((phone, 403), ({"Origin": "http://elsewhere.example"}, 401)):
        assert {page.call(f"/api/commands/{one}", {"name": "Di"}, **headers)[0] for one in ROUTES} == {status}
        assert page.call("/api/commands/file?name=a.txt", b"a", "PUT", **headers)[0] == status
    assert not Jobs(page.folder).folder.exists()

    ask(page, "invite", name="Di")
    assert "echo -n 'tessera1-" in finish(page, "invite")[1]
    assert "tessera1-" not in str(page.call("/api/club", **phone))
    assert not ask(page, "invite/close") and page.job("invite") is None


def test_a_guest_is_not_offered_and_cannot_do_what_the_host_does(page, capsys):
    assert page.call("/api/club")[1]["commands"] == {"jobs": {}, "invites": False, "chooses_versions": False}
    assert {ask(page, one, name="Di") for one in OF_THE_HOST} == {"Only the club's host can do this."}
    assert "hosts none" in page.homes.run(capsys, "host", "--name", "Ada", "--continue", "--check", code=2)
    assert not list(page.folder.rglob("owner.key"))


@pytest.mark.slow
def test_only_a_command_that_passes_its_check_takes_the_place_of_the_running_one(host_page, finish):
    page = host_page
    for form in ({"steps": "0"}, {"steps": "²"}, {"settings": "data.source=secret.txt"}, {"settings": "--take-over"}):
        assert ask(page, "train", **form) and page.job("version") is None
    ask(page, "serve", version=7)
    assert finish(page, "version") == (
        "failed",
        "There is no finished version 7. `tessera versions` lists those that there are.",
    )
    ask(page, "train", settings="optimizer.learning_rate=0.1")
    assert "optimizer.lr" in finish(page, "version")[1] and not page.handed_over

    (gathering := page.folder / "training.data" / "v2").mkdir(parents=True)
    (gathering / "tokens").write_text("of a command that waits for the members")
    ask(page, "train", steps=" 4 ", settings="optimizer.lr=2e-4", version=1)
    assert "still under way" in ask(page, "abandon")
    assert finish(page, "version") == ("done", "The club would start again for this. Nothing has changed yet.")
    assert [one.name for one in gathering.iterdir()] == ["tokens"]
    (arguments,) = page.handed_over
    assert arguments[-4:] == ["--continue", "--from=1", "optimizer.lr=2e-4", "train.steps=4"]
    assert CommandRoutes(page.folder).view(is_host=True) == {"jobs": {}, "invites": True, "chooses_versions": False}


def test_a_check_that_the_end_of_a_run_interrupts_says_so(finished, tmp_path, finish):
    with opened(finished, tmp_path, "Olga") as page:
        ask(page, "train")
    assert "Ask once more" in Jobs(page.folder).view("version")["lines"][-1] and not page.handed_over


@pytest.mark.parametrize("end", [None, KeyboardInterrupt, TerminatedError, "Ctrl+C"])
def test_the_host_starts_the_asked_command_unless_a_signal_has_ended_her(finished, monkeypatch, end):
    started = []
    monkeypatch.setattr(this_machine, "start_other", started.append)
    monkeypatch.setattr("orchestrator.tickets.joining.process_system.end_with_terminal", lambda: None)
    monkeypatch.setenv(this_machine.COMMAND_BEFORE, "[]")  # so that it is deleted afterwards
    monkeypatch.setattr(INTERRUPTED, "is_set", lambda: end == "Ctrl+C")
    folder = site_folder(finished.at("Olga"))
    console = PlainConsole(file=io.StringIO())
    machine = this_machine.ThisMachine("tessera host")
    try:
        with machine.command(folder, RunConfig(), console):
            machine._page._hand_over(["host", "--serve=1"])
            if isinstance(end, type):  # as in the lobby
                raise end
        machine.ended(folder, RunEnded("stopped"), console, restarts=False)
    except KeyboardInterrupt:
        assert isinstance(end, type)
    assert (folder / LEAVE).exists() and started == [["host", "--serve=1"]] * (end in (None, KeyboardInterrupt))
    with pytest.raises(ConfigError), this_machine.ThisMachine("tessera host").command(folder, RunConfig(), console):
        raise ConfigError("Version 2 is still being trained.")
    assert started[1:] == [["host"]] * (end in (None, KeyboardInterrupt))


def own_link(page):
    return {"Authorization": f"Bearer {key_path(page.folder, OWN_KEY).read_text()}"}


def test_behind_a_proxy_only_the_members_own_link_runs_commands(finished, tmp_path):
    with opened(finished, tmp_path, require_keys=True) as page:
        status, reply = page.call("/api/club")
        assert status == 401 and "link" in reply["error"]["message"]
        named = {"Authorization": f"Bearer {page.keys.create('machine')}"}
        proxied = own_link(page) | {"X-Forwarded-For": "192.168.1.9"}
        for key, status in ((named, 403), (proxied, 403), (own_link(page), 400)):
            assert page.call("/api/commands/backup", {"path": "~/.zshenv"}, **key)[0] == status
            assert ("commands" in page.call("/api/club", **key)[1]) == (status == 400)


def test_a_member_keeps_her_history_behind_a_proxy_and_with_a_new_key(finished, tmp_path):
    with opened(finished, tmp_path) as page:
        page.call("/api/conversations/c1", {"exchanges": [{"question": "Hi", "answers": [{"text": "Hello"}]}]}, "PUT")
        history = page.call("/api/conversations")[1]
    assert history
    for _ in range(2):
        with opened(finished, tmp_path, require_keys=True) as page:
            assert page.call("/api/conversations", **own_link(page))[1] == history
            page.keys.revoke(OWN_KEY)


def test_behind_a_proxy_only_the_members_own_link_consents(finished, tmp_path, capsys):
    with opened(finished, tmp_path, require_keys=True) as page:
        finished.at("Olga")
        code = re.search(r"Its code is (\S+)\.", finished.run(capsys, "trustee", "rule", "trustees"))[1]
        copy_kept_files(finished)
        finished.at("Ada")
        colleague = {"Authorization": f"Bearer {page.keys.create('colleague')}"}
        own = own_link(page)
        for route in ("approve", "refuse", "files", "contribute"):
            status, reply = page.call(f"/api/{route}", {"code": code, "action": "accept"}, **colleague)
            assert status == 403 and "Only the member" in reply["error"]["message"]
        view = page.call("/api/club", **colleague)[1]
        assert (len(view["questions"]), view["is_at_machine"]) == (1, False)
        assert page.call("/api/approve", {"code": code}, **own)[0] == 200
        assert page.call("/api/club", **own)[1]["questions"] == []


def test_a_file_is_shown_before_it_is_sent_and_its_upload_is_deleted(page, finish):
    def upload(query):
        return page.call(f"/api/commands/file?{query}", BEDS.encode("cp1252"), "PUT")[0]

    assert [upload(f"name={name}") for name in ("", "..", "..%2Fnotice", "a%00b")] == [400] * 4
    upload("name=-my+beds.csv")
    state, text = finish(page, "file")
    assert state == "failed" and "--encoding" in text and str(page.folder) not in text
    assert "No checked file" in ask(page, "file/send")

    upload("name=-my+beds.csv&encoding=cp1252&field=notes")
    assert "Größe" in finish(page, "file")[1] and not Contributions(ClubFolder.find("club")).all()
    ask(page, "file/send")
    assert "It goes to Olga" in finish(page, "file")[1]
    assert [one.file for one in Contributions(ClubFolder.find("club")).all()] == ["-my beds.csv"]
    assert not list(Jobs(page.folder).folder.rglob("*.csv"))


def test_a_file_for_which_the_disk_has_no_room_leaves_nothing(page, monkeypatch):
    monkeypatch.setattr("orchestrator.club.member_page.command_routes.free_bytes", lambda folder: 1000)
    assert "can spare" in page.call("/api/commands/file?name=a.csv", BEDS.encode(), "PUT")[1]["error"]["message"]
    assert not list(Jobs(page.folder).folder.iterdir())


def test_the_request_for_an_export_is_taken_back(page, finish, capsys):
    assert all(ask(page, "export", version=1, path=path) for path in (" ", "s3://bucket/model", "a\0b"))
    said = page.homes.run(capsys, "export", "club", "out", "--request", "export.request")
    ask(page, "export", version=1, path="my-model")
    assert "does not take part in the run now" in finish(page, "export")[1]
    assert page.job("export")["is_open"]
    ask(page, "export", version=1, path="my-model")
    assert not ask(page, "export/withdraw")
    assert re.search(r"your request, ([\w-]+)", said)[1] in finish(page, "export")[1] and not pending_requests()


@pytest.mark.parametrize("is_waiting", [True, False])
@pytest.mark.slow
def test_a_refused_export_ends_and_says_who_has_refused(page, finish, capsys, monkeypatch, is_waiting):
    asked = []

    def refuse(seconds=0.0):
        assert not asked, "it still waits"
        asked.extend(pending_requests())
        assert has_wish(store, asked[0].checkpoint)
        copy_kept_files(page.homes)
        for name in ("Olga", "Bo"):
            page.homes.at(name)
            page.homes.run(capsys, "trustee", "refuse", asked[0].code)
        copy_kept_files(page.homes)
        page.homes.at("Ada")

    store = Store.open(ClubFolder.find("club").url)
    monkeypatch.setattr("orchestrator.trustees.asking.is_locked", lambda path: True)  # as if her run were going on
    monkeypatch.setattr("orchestrator.trustees.asking.time", SimpleNamespace(monotonic=time.monotonic, sleep=refuse))
    if not is_waiting:
        page.homes.run(capsys, "export", "club", "out", "--wait", "1e-9", code=2)
        refuse()
    ask(page, "export", version=1, path="my-model")
    state, said = finish(page, "export")
    assert (state, said.splitlines()[-1]) == (
        "failed",
        "Nothing was exported: Bo and Olga have refused, which leaves too few trustees to agree, so the request has "
        "ended.",
    )
    assert not page.job("export")["is_open"] and not has_wish(store, asked[0].checkpoint)


@pytest.mark.slow
def test_a_backup_is_a_process_that_outlasts_the_page(finished, tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(finished.folders["Ada"]))
    with opened(finished, tmp_path) as page:
        assert not ask(page, "backup", path="~/my club.backup")
    jobs = Jobs(page.folder)  # as after the start of the club's next run
    until(lambda: not jobs.is_running("backup"))
    assert jobs.view("backup")["lines"][0].startswith("Wrote ")
    with zipfile.ZipFile(finished.folders["Ada"] / "my club.backup") as archive:
        assert any(name.endswith("trustee.key") for name in archive.namelist())
        assert not any("page.jobs" in name for name in archive.namelist())


def test_a_tab_of_another_club_can_see_and_do_nothing(host_page):
    for route, body in (("/api/club", None), ("/api/commands/abandon", {})):
        status, reply = host_page.call(route, body, X_Tessera_Page="0123456789abcdef")
        assert status == 409 and "Another club" in reply["error"]["message"]
    assert host_page.job("version") is None
