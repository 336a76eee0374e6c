"""What a member's page shows and stores, and who may use it."""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys

import pytest

from checkpoint import mailbox
from checkpoint.load import load_manifest
from checkpoint.storage.store import Store
from orchestrator.cli.main import main
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.folder.version_results import checkpoint_of
from orchestrator.club.member_page.access import HOME_KEY, admit, stored_key
from orchestrator.club.member_page.page import PORT_FILE, MemberPage
from orchestrator.club.member_page.rendering import rendered
from orchestrator.club.member_page.server import RunNow
from orchestrator.club.people.consents import open_questions
from orchestrator.club.versions.contributions import Contributions, State
from orchestrator.club.versions.feedback import Feedback
from orchestrator.config.run_config import RunConfig
from orchestrator.inference.gateway.errors import ApiError
from orchestrator.inference.gateway.keys import KeyFile
from orchestrator.trustees.consent import PendingExport, pending_requests
from orchestrator.trustees.key_folder import local_keys
from tests.orchestrator.club.homes import Machines, copy_kept_files
from tests.ports import free_ports
from tests.releases.clubs import site_folder

pytestmark = pytest.mark.connected
TURNS = [
    {"role": "user", "content": "Hello"},
    {"role": "assistant", "content": "A wrong greeting"},
    {"role": "user", "content": "Cook 7?"},
]
CHANGES = [
    ("/api/answer", {"turns": TURNS}),
    ("/api/feedback", {"turns": TURNS, "better": "Yes"}),
    ("/api/contribute", {}),
    ("/api/files", {"code": "a", "action": "accept"}),
    ("/api/approve", {"code": "a"}),
    ("/api/refuse", {"code": "a"}),
    ("/v1/chat/completions", {"messages": TURNS}),
]
RESTARTING = """
import socket, sys
from pathlib import Path
from orchestrator.environment.output.console import PlainConsole
from rich.console import Console
from orchestrator.config.run_config import RunConfig
from orchestrator.club.life.events import RunEnded
from orchestrator.club.this_machine import ThisMachine

folder, machine = Path(sys.argv[1]), ThisMachine("")
with machine.command(folder, RunConfig(), PlainConsole()):
    socket.create_connection(("127.0.0.1", int(sys.argv[2]))).close()
    if machine.is_restarted:
        (folder / "leave").touch()
try:
    socket.create_server(("127.0.0.1", int(sys.argv[2]))).close()
    print("free", flush=True)
except OSError:
    print("taken", flush=True)
machine.ended(folder, RunEnded("stopped"), PlainConsole(), restarts=not machine.is_restarted)
"""


def test_the_club_is_shown_with_names_versions_and_trustees(page):
    page.switch_on()
    status, view = page.call("/api/club")
    assert status == 200 and (view["me"], view["doing"]) == ("Ada", "Version 1 answers.")
    assert {one["name"]: one["roles"] for one in view["people"]}["Olga"] == ["host", "trustee"]
    assert view["versions"][0]["state"] == "answers" and view["versions"][0]["loss"] > 0
    assert view["safety"][0]["text"].startswith("2 of Ada, Bo and Olga can open the model")
    assert page.homes.said().splitlines()[0].endswith(page.url)


def test_the_address_stays_also_after_a_day_on_which_its_port_was_taken(finished):
    def address():
        with MemberPage(site_folder(finished.at("Bo")), RunConfig(), finished.console):
            return finished.said().split()[-1]

    first = address()
    with socket.create_server(("127.0.0.1", int(first.rpartition(":")[2]))):
        assert address() != first and "another address today" in finished.said()
    assert address() == first


@pytest.mark.slow
def test_no_other_program_gets_the_port_while_a_command_replaces_its_process(tmp_path):
    (folder := tmp_path / "joined" / "club" / "Ada").mkdir(parents=True)
    (port,) = free_ports(1)
    (folder / PORT_FILE).write_text(str(port))
    (tmp_path / "command.py").write_text(RESTARTING)
    command = [sys.executable, tmp_path / "command.py", folder, str(port)]
    done = subprocess.run(command, capture_output=True, text=True, env=os.environ | {"XDG_STATE_HOME": str(tmp_path)})
    address = f"Your page, with the chat: http://127.0.0.1:{port}"
    assert done.stdout.splitlines() == [address, "taken", "free"], done.stderr


def test_an_answer_comes_from_the_chosen_weights_with_its_reasoning_apart(page):
    page.stages.text = "**Yes**"
    assert page.call("/api/answer", {"turns": TURNS})[1]["html"].strip() == "<p><strong>Yes</strong></p>"
    for model in ("our/model:v2", "our/model:base"):
        page.call("/api/answer", {"turns": TURNS, "model": model})
    assert [(one.version, one.is_base) for one in page.stages.asked] == [(-1, False), (7, False), (-1, True)]
    assert "does not exist here" in page.call("/api/answer", {"turns": TURNS, "model": "v9"})[1]["note"]

    page.stages.encode = lambda text: [259, *b"Hm", 260, *b"Yes"]
    state = page.call("/api/answer", {"turns": TURNS})[1]
    assert (state["reasoning"], state["text"]) == ("Hm", "Yes")
    page.page.run_now = RunNow
    assert page.call("/v1/models")[0] == 503


@pytest.mark.parametrize(
    "text",
    [
        "<script>alert(1)</script>",
        "<img src=x onerror=alert(1)>",
        "![a](http://elsewhere.example/a.png)",
        "[a](javascript:alert(1))",
        "[a](/api/contribute)",
        '```"><script>\n<script>\n```',
        "```python\n'</span><script>'\n```",
        "\ud800<iframe>",
    ],
)
def test_what_a_model_writes_loads_and_runs_nothing(text):
    html = rendered(text)
    assert not any(part in html for part in ("<script", "<img", "<iframe", 'href="javascript', 'href="/'))
    assert html.strip()


@pytest.mark.parametrize(
    "headers",
    [
        {"Origin": "http://elsewhere.example"},
        {"Host": "elsewhere.example:7471"},
        {"Sec_Fetch_Site": "same-site"},
        {"X_Forwarded_For": "192.0.2.1"},
        {"Authorization": "Bearer tsk-unknown"},
    ],
)
def test_a_page_of_another_origin_can_do_nothing(page, headers):
    for path, body in [*CHANGES, ("/api/club", None), ("/api/conversations", None)]:
        assert page.call(path, body, **headers)[0] == 401
    assert not page.stages.asked


def test_another_device_needs_a_key_whatever_it_claims_and_never_counts_as_the_machine(tmp_path):
    keys = KeyFile(str(tmp_path / "keys.json"))
    claims = {"Host": "127.0.0.1:7471"}
    with pytest.raises(ApiError, match="needs a key"):
        admit(claims, "192.168.1.9", keys, is_own_account=True)
    key = stored_key(tmp_path, keys, HOME_KEY)
    visitor = admit(claims | {"Authorization": f"Bearer {key}"}, "192.168.1.9", keys, is_own_account=True)
    assert visitor.owner and not visitor.runs_commands and stored_key(tmp_path, keys, HOME_KEY) == key
    keys.revoke("home")
    assert stored_key(tmp_path, keys, HOME_KEY) != key


def test_a_key_chats_but_does_not_consent_and_has_its_own_conversations(page):
    phone = {"Authorization": f"Bearer {page.keys.create('phone')}", "Host": "192.168.1.2:7471"}
    conversation = {"exchanges": [{"question": "<b>Hi</b>", "answers": [{"text": "*Hi*"}]}]}
    assert [page.call(path, body, **phone)[0] for path, body in CHANGES] == [200, 200, 403, 403, 403, 403, 200]
    assert page.stages.asked[-1].account == "phone"
    page.call("/api/conversations/a1", conversation, "PUT", **phone)
    assert page.call("/api/conversations", **phone)[1] == [["a1", "<b>Hi</b>"]]
    assert page.call("/api/conversations")[1] == [] and page.call("/api/conversations/a1")[0] == 404
    assert page.call("/api/conversations/..%2Fnotice", conversation, "PUT")[0] == 400


def test_corrections_stay_at_home_until_they_are_contributed_and_then_the_next_version_has_them(page, capsys):
    for better in ("A first try", "The cook 7 has a ladle."):
        page.call("/api/feedback", {"turns": TURNS, "better": better})
    page.call("/api/feedback", {"turns": TURNS[:1], "better": "Removed"})
    page.call(f"/api/feedback/{page.call('/api/club')[1]['feedback'][1]['name']}", method="DELETE")
    (path,) = Feedback(site_folder(page.homes.folders["Ada"])).files()
    (row,) = map(json.loads, path.read_text().splitlines())
    assert [one.get("weight") for one in row["messages"]] == [None, 0, None, None]
    assert Contributions(ClubFolder.find("club")).all() == [] and str(path) in page.homes.run(capsys, "contribute")

    assert page.call("/api/contribute", {})[0] == 200
    view = page.call("/api/club")[1]
    assert not view["feedback"] and view["files"][0]["state"] == State.WAITING
    Machines(page.homes).settle(2)
    page.homes.at("Olga")
    shown = page.homes.run(capsys, "contribute", "--accept", view["files"][0]["code"])
    assert "ladle" in shown.partition("⟦")[2] and "wrong greeting" not in shown.rpartition("⟦")[2]


@pytest.mark.slow
def test_choices_between_two_answers_become_the_pairs_of_a_preference_tuning(page, capsys):
    for number in range(24):
        turns = [{"role": "user", "content": f"Cook {number}?"}]
        page.call("/api/feedback", {"turns": turns, "better": "A spoon.", "worse": "A rake."})
    assert page.call("/api/contribute", {})[0] == 200
    Machines(page.homes).settle(2)
    page.homes.at("Olga")
    assert "train.objective=dpo" in page.homes.run(capsys, "contribute", "--accept", "pairs.jsonl")
    config, (notice, _) = page.homes.gather("train.objective=dpo", "train.steps=4", "train.seq_len=96", continues=True)
    assert "24 pairs" in page.homes.said() and config.train.has_pairs and list(notice.versions[-1].people) == ["Ada"]


def test_a_request_is_approved_by_its_code_and_a_withdrawn_one_is_gone(page, capsys):
    homes = page.homes
    homes.at("Olga")
    code = homes.run(capsys, "trustee", "rule", "trustees").partition("Its code is ")[2].partition(".")[0]
    said = homes.run(capsys, "export", "club", "out", "--request", "export.request")
    assert "of the trustees Olga, " in said and "owner" not in said
    mailbox.post(Store.open(ClubFolder.find("club").url), mailbox.REQUESTS, [("", pending_requests()[0].to_bytes())])
    copy_kept_files(homes)
    homes.at("Ada")
    rule, export = page.call("/api/club")[1]["questions"]
    assert rule["code"] == code and export["lines"][0].startswith("Olga asks for the whole model, as of version 1.")
    assert main(["trustee", "approve"]) == 1 and export["lines"][0] in capsys.readouterr().out  # nobody can answer here

    homes.at("Olga")
    assert export["code"] in homes.run(capsys, "export", "club", "--withdraw") and not pending_requests()
    copy_kept_files(homes)
    homes.at("Ada")
    assert [page.call("/api/approve", {"code": one})[0] for one in (export["code"], code)] == [400, 200]
    assert page.call("/api/club")[1]["questions"] == []


def test_a_request_is_refused_on_the_page(page, capsys):
    page.homes.at("Olga")
    code = page.homes.run(capsys, "trustee", "rule", "trustees").partition("Its code is ")[2].partition(".")[0]
    copy_kept_files(page.homes)
    page.homes.at("Ada")
    assert [one["can_refuse"] for one in page.call("/api/club")[1]["questions"]] == [True]
    assert [page.call("/api/refuse", {"code": code})[0] for _ in range(2)] == [200, 400]
    assert page.call("/api/club")[1]["questions"] == []


@pytest.mark.slow
def test_a_refused_export_is_not_offered_again_and_ends_once_too_few_are_left(finished, capsys):
    def pending():
        finished.at("Olga")
        club = ClubFolder.find("club")
        store = Store.open(club.url)
        export = PendingExport(store, load_manifest(store, checkpoint_of(club.notice.versions[0])), next(local_keys()))
        export.answers.collect(store)
        return export

    pending().post()
    code = pending().request.code
    assert finished.run(capsys, "trustee", "approve", code=1) == "No request waits for your consent.\n"
    ends = []
    for name in ("Ada", "Bo"):
        copy_kept_files(finished)
        finished.at(name)
        finished.run(capsys, "trustee", "refuse", code)
        assert finished.run(capsys, "trustee", "approve", code=1) == "No request waits for your consent.\n"
        copy_kept_files(finished)
        assert f"{name}: refused" in str(pending().answers)
        ends.append(pending().end_if_refused())
    assert ends == [False, True]

    pending().post()
    code = pending().request.code
    copy_kept_files(finished)
    finished.at("Ada")
    assert [one.code for one in open_questions(ClubFolder.find("club"))] == [code]
    finished.run(capsys, "trustee", "refuse", code)
    assert "owner" not in finished.run(capsys, "trustee", "approve", "--request", code)  # she has changed her mind
    copy_kept_files(finished)
    assert pending().answers.is_complete
