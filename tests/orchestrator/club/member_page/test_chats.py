"""What the page's chat stores, whatever its tabs and the stages do."""

from __future__ import annotations

import errno
import json
import os
import shutil
import urllib.request

import pytest

from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.member_page.chat_routes import Changes
from orchestrator.club.member_page.chats import MAX_OPEN
from orchestrator.club.member_page.conversations import Answer, Conversation, Conversations
from orchestrator.club.member_page.corrections import Corrections
from orchestrator.club.member_page.rendering import rendered
from orchestrator.club.member_page.server import RunNow
from orchestrator.club.migrations.conversations import current_conversation
from orchestrator.club.versions.contributions import Contributions, State
from tests.orchestrator.club.member_page.conftest import opened
from tests.orchestrator.inference.gateway.support import CONTEXT, until
from tests.releases.conftest import FOLDER

pytestmark = pytest.mark.connected
CHAT = "/api/conversations/a1"
TURNS = [{"role": "user", "content": "Cook 7?"}]


def settled(page):
    until(lambda: page.call(CHAT)[1]["under_way"] is None)
    return page.call(CHAT)[1]["exchanges"]


def ask(page, question, **more):
    assert page.call(f"{CHAT}/ask", {"question": question, **more})[0] == 200
    return settled(page)


def stored(page):
    return Conversations(page.folder, "").load("a1")


def device(page, name):
    return {"Authorization": f"Bearer {page.keys.create(name)}", "Host": "192.168.1.2:7471"}


def test_tabs_that_know_nothing_of_each_other_and_a_failed_try_lose_no_turn(page):
    page.stages.text = "Good"
    page.stages.pause_at = 2
    page.call(f"{CHAT}/ask", {"question": "One"})
    assert stored(page).exchanges[0].question == "One"
    assert page.call(f"{CHAT}/ask", {"question": "Too early"})[0] == 400
    page.stages.go_on = True
    settled(page)
    ask(page, "Two", after=0)
    assert [one["question"] for one in ask(page, "Three", after=0)] == ["One", "Two", "Three"]

    page.fail(at=2)
    last = ask(page, "Three", instead_of=2)[-1]
    assert (last["answers"][0]["text"], last["failed_try"], last["beside"]) == ("Good", "It has broken.", [2, 3])
    assert [one.text for one in stored(page).exchanges] == ["Good", "Good", "Good", "Go"]


def test_a_long_chat_leaves_out_its_oldest_turns_and_says_so_while_the_api_refuses(page):
    page.stages.text = "x" * 600
    for number in range(5):
        (answer,) = ask(page, f"Question {number}", system="Be brief.")[-1]["answers"]
        assert answer["state"] == "whole"
    assert answer["left_out"] == 2 and "first 2 questions" in answer["left_out_note"]
    prompt = page.last_prompt()
    assert "Be brief." in prompt and "Question 1" not in prompt and "Question 2" in prompt
    refusal = page.call("/v1/chat/completions", {"messages": stored(page).turns(4)})[1]
    assert refusal["error"]["code"] == "context_length_exceeded"
    assert "too long" in ask(page, "y" * CONTEXT)[-1]["answers"][0]["note"]
    assert ask(page, "Short")[-1]["answers"][0]["state"] == "whole"


def test_a_question_waits_for_whoever_is_off_also_through_a_restart(finished, tmp_path):
    with opened(finished, tmp_path) as page:
        page.switch_off("Bo")
        assert page.call("/api/club")[1]["needed"] == "Waiting for Bo to be on."
        page.call(f"{CHAT}/ask", {"question": "One"})
        until(lambda: "Waiting for Bo" in page.call(CHAT)[1]["exchanges"][0]["answers"][0]["note"])
    with opened(finished, tmp_path) as page:
        assert settled(page)[0]["answers"][0]["text"] == page.stages.text
        page.stages.pause_at = 2
        page.call(f"{CHAT}/ask", {"question": "Two"})
        until(lambda: page.call(CHAT)[1]["exchanges"][1]["answers"][0]["text"])
    (answer,) = stored(page).exchanges[1].answers
    assert (answer.text, answer.state) == ("Gr", "partial") and "interrupted" in answer.note


def test_waiting_has_an_end_and_a_bound(page, monkeypatch):
    page.page.run_now = RunNow
    with monkeypatch.context() as patch:
        patch.setattr("orchestrator.club.member_page.answering.WAIT_S", 0.01)
        assert ask(page, "One")[0]["answers"][0]["state"] == "partial"
    monkeypatch.setattr("orchestrator.club.member_page.answering.RETRY_S", 60)
    codes = [page.call(f"/api/conversations/{name}/ask", {"question": "Hi"})[0] for name in range(MAX_OPEN + 1)]
    assert codes == [200] * MAX_OPEN + [400]
    page.call("/api/conversations/0", method="DELETE")
    assert page.call(f"{CHAT}/ask", {"question": "Two"})[0] == 200


def test_an_answer_that_a_full_disk_does_not_take_is_shown_and_stored_later(page, monkeypatch):
    def refuse(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    page.stages.pause_at = 0
    page.call(f"{CHAT}/ask", {"question": "One"})
    with monkeypatch.context() as patch:
        patch.setattr(Conversations, "save", refuse)
        page.stages.go_on = True
        assert settled(page)[0]["answers"][0]["text"] == page.stages.text
        assert "No space" in page.call(CHAT)[1]["problem"]
    ask(page, "Two")
    assert [one.text for one in stored(page).exchanges] == [page.stages.text] * 2


def test_only_finished_answers_are_compared_and_a_correction_has_the_system_prompt(page):
    page.fail(at=3)
    ask(page, "One", system="Be brief.", models=[{}, {"asked": "our/model:base"}])
    assert "finished" in page.call(f"{CHAT}/judge", {"exchange": 0})[1]["error"]["message"]
    assert not Corrections(page.folder).files()
    page.call(f"{CHAT}/judge", {"exchange": 0, "answer": 1, "correction": "Right"})
    assert page.call("/api/club")[1]["feedback"][0]["context"] == ["Be brief.", "One"]
    ask(page, "Two", after=0)
    assert "Right" in page.last_prompt()


def test_a_new_key_with_a_revoked_keys_name_gets_none_of_its_chats(page):
    conversation = Conversation(exchanges=[{"question": "Secret", "answers": []}])
    first = device(page, "guest")
    page.call(CHAT, conversation.model_dump(), "PUT", **first)
    page.keys.revoke("guest")
    for name in ("guest", "phone"):  # where 0.6.0 has stored them
        Conversations(page.folder, name).save("old", conversation)
        os.utime(Conversations(page.folder, name).path("old"), (1e9, 1e9))
    assert page.call("/api/conversations", **device(page, "guest"))[1] == []
    assert page.call("/api/conversations", **device(page, "phone"))[1] == [["old", "Secret"]]


def test_a_devices_correction_stands_beside_the_members_own_with_its_name(page, capsys):
    phone = device(page, "phone")
    page.call("/api/feedback", {"turns": TURNS, "better": "Mine"})
    page.call("/api/feedback", {"turns": TURNS, "better": "Theirs"}, **phone)
    own, other = page.call("/api/club")[1]["feedback"]
    assert [(one["better"], one["device"]) for one in (own, other)] == [("Mine", ""), ("Theirs", "phone")]
    assert page.call("/api/club", **phone)[1]["feedback"] == [other]
    page.keys.revoke("phone")
    successor = device(page, "phone")
    assert page.call("/api/club", **successor)[1]["feedback"] == []
    assert {page.call(f"/api/feedback/{one['name']}", None, "DELETE", **successor)[0] for one in (own, other)} == {404}

    page.homes.at("Ada")
    assert page.homes.run(capsys, "contribute").count("corrections.jsonl") == 2
    assert page.call("/api/contribute", {})[0] == 200 and not Corrections(page.folder).files()
    assert len(Contributions(ClubFolder.at(page.folder)).all()) == 2


def test_a_devices_newer_correction_replaces_only_its_own_contributed_one(page):
    phone = device(page, "phone")
    for better, headers in (("Mine", {}), ("First", phone), ("Second", phone)):
        page.call("/api/feedback", {"turns": TURNS, "better": better}, **headers)
        assert page.call("/api/contribute", {})[0] == 200
    known = Contributions(ClubFolder.at(page.folder))
    rows = [json.loads(known.path(one).read_text()) for one in known.all() if one.state is State.WAITING]
    assert sorted(row["messages"][-1]["content"] for row in rows) == ["Mine", "Second"]


def test_a_devices_correction_after_a_long_chat_keeps_the_turns_that_can_be_learned(page):
    phone = device(page, "phone")
    turn = [{"role": "user", "content": "Cook 1?"}, {"role": "assistant", "content": "qz " * 10}]
    assert page.call("/api/feedback", {"turns": turn * 200 + TURNS, "better": "A ladle."}, **phone)[0] == 200
    (kept,) = page.call("/api/club")[1]["feedback"]
    assert 1 < len(kept["context"]) < 400 and kept["question"] == "Cook 7?"
    refusal = page.call("/api/feedback", {"turns": TURNS, "better": "qz " * 5000}, **phone)[1]
    assert "shorten the answer" in refusal["error"]["message"] and page.call("/api/contribute", {})[0] == 200


@pytest.mark.parametrize(
    ("field", "start", "words"),
    [
        ("text", "", "one **two** 😀 $x^2$ three "),
        ("text", "```python\n", "if x :\n   y = 'a' \n"),
        ("text", "| a | b |\n|-|-|\n", "| one | two |\n"),
        ("reasoning", "", "let me think "),
    ],
)
def test_ten_times_the_tokens_stream_at_most_twelve_times_the_bytes(field, start, words):
    def streamed(times):
        """Each token is sent by itself, as from slow stages."""
        changes = Changes()
        answer = Answer(state="writing", **{field: start})
        html = b""
        size = 0
        for token in words.split(" ") * times:
            setattr(answer, field, f"{getattr(answer, field)}{token} ")
            change = changes.of(answer)
            size += len(json.dumps(change))
            html = html[: 2 * change.get("kept_html", 0)] + change.get("more_html", "").encode("utf-16-le")
        assert html.decode("utf-16-le") == rendered(answer.text)
        return size

    assert streamed(20) <= 12 * streamed(2)


def test_the_route_sends_each_piece_once_and_then_the_whole_answer(page):
    page.stages.text = "One two three"
    page.stages.pause_at = 4
    request = urllib.request.Request(f"{page.url}/api/answer", json.dumps({"turns": TURNS}).encode())
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=60) as reply:
        text = ""
        for wanted, next_pause in (("One ", 8), ("One two ", None)):
            while len(text) < len(wanted):
                text += json.loads(reply.readline()).get("more_text", "")
            assert text == wanted
            page.stages.pause_at = next_pause
        assert json.loads(reply.read().splitlines()[-1])["text"] == "One two three"


def test_a_stored_conversation_with_branches_opens(tmp_path):
    own = Conversations(tmp_path, "")
    own.path("a1").parent.mkdir(parents=True)
    shutil.copy(FOLDER / "conversation" / "format-2.json", own.path("a1"))
    conversation = own.load("a1")
    assert [one["content"] for one in conversation.turns(conversation.shown)] == ["Be brief.", "One", "Good", "Two"]
    assert conversation.following()[0] == [1, 2] and conversation.at(2).answers[0].state == "partial"


@pytest.mark.parametrize(("note", "state"), [("", "whole"), ("Your choice", "whole"), ("You have stopped", "partial")])
def test_the_note_of_the_first_format_says_whether_an_answer_is_whole(note, state):
    values = current_conversation({"exchanges": [{"question": "One", "answers": [{"note": note}]}]})
    assert Conversation.model_validate(values).at(0).answers[0].state == state
