"""The exports of ChatGPT, Claude and Open WebUI teach what the user has seen and has not rated down."""

from __future__ import annotations

import pytest

from orchestrator.conversations import conversation_rows
from orchestrator.data.config import DataConfig
from orchestrator.data.corpus.corpus import open_corpus
from orchestrator.data.formats import decompression
from orchestrator.data.rows.conversation_shapes import PAIR_FIELD
from tests.orchestrator.data.corpus.exports import PICTURE, chatgpt, gpt, open_webui
from tests.orchestrator.data.corpus.reading import read, refusal, write, zipped

THOUGHT = '<details type="reasoning" done="true" duration="2">\n<summary>Thought</summary>\n> 1 &lt; 2\n</details>\n'
CALL = '<details type="tool_calls" done="true" name="find" arguments="&quot;a > b&quot;">\n</details>'
BEANS = [gpt("user", "Beans?"), gpt("assistant", "In May."), gpt("user", "Peas?"), gpt("assistant", "In March.")]
BOTH = ["Beans?", "⟦In May.⟧", "Peas?", "⟦In March.⟧"]
SECOND = ["Beans?", "In May.", "Peas?", "⟦In March.⟧"]


def rating(message, value="thumbs_down"):
    return {"id": message, "conversation_id": "chat", "user_id": "user-1", "rating": value, "content": "{}"}


@pytest.fixture
def learned(tmp_path):
    return lambda *rows, field="text": read(write(tmp_path / "conversations.json", list(rows)), field)[0]


def test_of_chatgpts_tree_only_the_visible_branch_is_read(tmp_path):
    chat = chatgpt(gpt("system", ""), gpt("user", "I am Mira.", is_visually_hidden_from_conversation=True), *BEANS)
    chat["mapping"]["other"] = {"id": "other", "message": gpt("assistant", "Never."), "parent": "m3", "children": []}
    for content in ([chat], chat):
        documents, said = read(write(tmp_path / "conversations.json", content))
        assert documents == [BOTH] and "Of 1 chat from ChatGPT" in said
    assert read(tmp_path / "conversations.json", "title")[0] == ["Garden"]


@pytest.mark.parametrize(
    ("written", "plain"),
    [
        ("In May. \ue200cite\ue202turn0search1\ue202turn0news2\ue201", "In May."),
        ("In May【3†source】【4:0†notes.pdf】.", "In May."),
        ('Ask \ue200entity\ue202["city","Köln","town"]\ue201.', "Ask Köln."),
        ("See \ue200url\ue202the plan\ue202https://example.org\ue201.", "See the plan."),
        ('\ue200image_group\ue202{"query":["bean"]}\ue201\n\ue203Beans.\ue204', "Beans."),
        ("Take [the plan](sandbox:/mnt/data/plan.csv).", "Take the plan."),
        ("【注意】[1] and a[2]", "【注意】[1] and a[2]"),
    ],
)
def test_chatgpts_marks_are_not_learned(learned, written, plain):
    assert learned(chatgpt(gpt("user", "When?"), gpt("assistant", written))) == [["When?", f"⟦{plain}⟧"]]


def test_chatgpts_tools_and_thoughts_are_removed_and_speech_is_read(learned):
    spoken = {"content_type": "audio_transcription", "text": "When?"}
    chat = chatgpt(
        gpt("user", spoken, {"content_type": "audio_asset_pointer"}, kind="multimodal_text"),
        gpt("assistant", kind="thoughts"),
        gpt("assistant", "I will look.", is_thinking_preamble_message=True),
        gpt("assistant", '{"search_query": []}', recipient="web.run"),
        gpt("tool", "Results"),
        gpt("assistant", "In May."),
    )
    assert learned(chat) == [["When?", "⟦In May.⟧"]]


@pytest.mark.parametrize(
    "rest",
    [
        [gpt("user", {"content_type": "image_asset_pointer"}, "This?", kind="multimodal_text"), *BEANS[1:]],
        [gpt("user", "Sum it up.", attachments=[{"name": "plan.pdf"}]), gpt("assistant", "It is short.")],
        [gpt("user", "Peas?"), gpt("assistant", "In", finish_details={"type": "interrupted"})],
        [gpt("user", "Peas?"), gpt("assistant", "In", status="in_progress")],
        [gpt("user", "A plan."), gpt("assistant", "{}", recipient="canmore.create_textdoc"), gpt("assistant", "Done.")],
    ],
)
def test_an_answer_that_is_unfinished_or_about_something_unseen_is_named_and_not_learned(tmp_path, rest):
    documents, said = read(write(tmp_path / "a.json", [chatgpt(*BEANS[:2], *rest)]))
    assert documents == [BOTH[:2]] and "Not learned: an answer that" in said


@pytest.mark.parametrize("source", ["export", "export/conversations-000.json", "export.zip"])
def test_chatgpts_ratings_count_and_the_rest_of_its_export_is_left_out(tmp_path, source):
    files = {
        "conversations-000.json": [chatgpt(*BEANS)],
        "message_feedback.json": [rating("m2"), rating("m4", "thumbs_up")],
        "user.json": {"email": "mira@example.org"},
        "chat.html": "<html><head><title>ChatGPT Data Export</title>",
        "file-1-notes.txt": "Uploaded",
    }
    for name, content in files.items():
        write(tmp_path / "export" / name, content)
    write(tmp_path / "export.zip", zipped(files))
    documents, said = read(tmp_path / source)
    assert documents == [SECOND] and "an answer that is rated down" in said
    assert ("(beside the chats of an export)" in said) != source.endswith(".json")


def test_other_ratings_give_other_tokens(tmp_path, learned):
    assert learned(chatgpt(*BEANS)) == [BOTH]
    corpus = open_corpus(DataConfig(source=str(tmp_path / "conversations.json")))
    before = corpus.stamp()
    write(tmp_path / "message_feedback.json", [rating("of no message")])
    assert corpus.stamp() != before and list(corpus) == []


def test_an_archive_that_grows_too_much_is_refused(tmp_path, monkeypatch):
    monkeypatch.setattr(decompression, "FREE_BYTES", 1000)
    chats = [chatgpt(gpt("user", "a" * 10**6))]
    assert "which is the limit" in refusal(write(tmp_path / "a.zip", zipped({"conversations.json": chats})))


def test_one_chat_above_the_limit_is_counted_and_a_damaged_one_is_named(tmp_path, monkeypatch):
    monkeypatch.setattr(conversation_rows, "MAX_CONVERSATION_BYTES", 500)
    long = chatgpt(gpt("user", "a" * 600), gpt("assistant", "b"))
    documents, said = read(write(tmp_path / "a.json", [long, chatgpt(*BEANS), chatgpt()]))
    assert documents == [BOTH] and "1 row above the limit" in said and "1 row without an answer" in said
    damaged = chatgpt({"content": {}})
    assert "element 1 is not as ChatGPT writes a chat" in refusal(write(tmp_path / "a.json", [damaged]))


def claude(sender, text="", *blocks, **more):
    return {"sender": sender, "text": text, "content": list(blocks), "attachments": [], "files": [], **more}


def test_claudes_blocks_are_read_without_tools_and_placeholders(learned):
    blocks = [
        {"type": "thinking", "thinking": "Frost."},
        {"type": "text", "text": "Here it is."},
        {"type": "tool_use", "name": "artifacts", "input": {"command": "create", "content": "Sow in May."}},
        {"type": "tool_result", "name": "artifacts", "content": [{"type": "text", "text": "OK"}]},
        {"type": "text", "text": "Enjoy."},
    ]
    pasted = {
        "attachments": [{"file_name": "a.txt", "extracted_content": "My bed."}],
        "files": [{"file_name": "a.txt"}],
    }
    old = '<antThinking>Hm.</antThinking>\n<antArtifact identifier="a" type="text/plain">\nIn March.\n</antArtifact>'
    messages = [
        claude("human", "A plan?", **pasted),
        claude("assistant", "Frost. This block is not supported on your current device yet.", *blocks),
        claude("human", "Peas?"),
        claude("assistant", "A first try."),
        claude("assistant", old),
        claude("human", "And this?", files=[{"file_name": "leaf.jpg"}]),
        claude("assistant", "A bean."),
    ]
    expected = ["My bed.\n\nA plan?", "⟦Here it is.\n\nSow in May.\n\nEnjoy.⟧", "Peas?", "⟦In March.⟧"]
    assert learned({"name": "", "chat_messages": []}, {"name": "Garden", "chat_messages": messages}) == [expected]


def test_of_claudes_tree_the_newest_branch_is_read_also_in_a_file_of_one_chat(tmp_path):
    said = [
        ("human", "Bens?", "root"),
        ("assistant", "What?", "0"),
        ("human", "Beans?", "root"),
        ("assistant", "May", "2"),
    ]
    messages = [claude(*one[:2], uuid=str(at), parent_message_uuid=one[2]) for at, one in enumerate(said)]
    assert read(write(tmp_path / "a.json", {"chat_messages": messages}))[0] == [["Beans?", "⟦May⟧"]]


@pytest.mark.parametrize("field", ["text", "chat.messages"])
@pytest.mark.parametrize("has_tree", [True, False])
def test_open_webuis_bad_answers_and_markup_are_not_learned(tmp_path, field, has_tree):
    chat = open_webui(
        *("Beans?", {"content": "In May.", "annotation": {"rating": -1, "reason": "wrong"}}),
        *("Peas?", {"content": f"{THOUGHT}{CALL}\nIn March.", "annotation": {"rating": 1}}),
        *({"content": "This?", "files": [{"type": "image", "url": f"data:image/png;base64,{PICTURE}"}]}, "A bean."),
    )
    if not has_tree:
        del chat["chat"]["history"]
    path = write(tmp_path / "chat-export.json", [chat])
    (turns,), said = read(path, field)
    assert turns == SECOND + ["This?", "A bean."] * (not has_tree)
    assert all(one in said for one in ("is rated down", "follows an attached picture", "a chat program's markup"))
    assert next(iter(open_corpus(DataConfig(str(path), field)))).messages[3]["reasoning_content"] == "1 < 2"


@pytest.mark.parametrize(
    ("message", "answers"),
    [
        (
            {"content": "", "output": [{"type": "message", "content": [{"type": "output_text", "text": "May"}]}]},
            ["May"],
        ),
        ({"content": "In May [1][2], as `a[1]` says.", "sources": [{}]}, ["In May, as `a[1]` says."]),
        ({"content": f"It writes:\n```html\n{THOUGHT}```"}, [f"It writes:\n```html\n{THOUGHT}```"]),
        ({"content": f"A bean: ![](data:image/png;base64,{PICTURE})"}, ["A bean:"]),
        ({"content": '<details type="reasoning" done="false">\n<summary>Thinking</summary>\n> Hm'}, []),
        ({"content": "In", "error": {"content": "Connection lost"}}, []),
    ],
)
def test_an_answer_of_open_webui_is_read_as_it_was_shown(learned, message, answers):
    assert learned(open_webui("When?", message)) == [["When?", f"⟦{one}⟧"] for one in answers]


@pytest.mark.parametrize("field", ["text", "snapshot.chat.chat.messages"])
def test_of_open_webuis_feedback_only_the_answers_that_are_rated_up_are_learned(learned, field):
    snapshot = {"chat": open_webui("Beans?", "In May.", "Peas?", "In March.", "Kale?", "In June.")}
    rows = [
        {"type": "rating", "data": {"rating": value}, "meta": {"message_id": name}, "snapshot": shot}
        for value, name, shot in ((-1, "m1", snapshot), (1, "m3", snapshot), (1, "m5", None))
    ]
    assert learned(*rows, field=field) == [SECOND]


def test_the_rejected_answer_of_a_pair_counts_although_it_is_rated_down(learned):
    pair = {"prompt": "When?", "chosen": "May", "rejected": [{"role": "assistant", "content": "Never", "rating": -1}]}
    assert learned(pair, field=PAIR_FIELD) == [["When?", "⟦May⟧"], ["When?", "⟦Never⟧"]]


def test_a_data_set_that_has_an_export_beside_its_own_fields_is_read_by_those(learned):
    assert learned(chatgpt(*BEANS) | {"prompt": "When?", "completion": "May"}) == [["When?", "⟦May⟧"]]
    assert learned({"messages": [{"from": "Jo", "text": "Hi"}], "text": "A greeting"}) == ["A greeting"]


@pytest.mark.parametrize(
    ("tool", "given"), [("artifacts", {"command": "update", "new_str": "red"}), ("create_file", {})]
)
def test_an_answer_of_claude_that_only_points_at_its_work_is_not_learned(tmp_path, tool, given):
    change = [
        {"type": "tool_use", "name": tool, "input": given},
        {"type": "text", "text": "I have changed the colour."},
    ]
    said = ["Beans?", "In May.", "Make it red.", change]
    messages = [{"sender": ("human", "assistant")[at % 2], "content": content} for at, content in enumerate(said)]
    documents, lines = read(write(tmp_path / "conversations.json", [{"chat_messages": messages}]))
    assert documents == [["Beans?", "⟦In May.⟧"]] and "that only points at" in lines


@pytest.mark.parametrize("is_zipped", [True, False])
def test_ratings_have_the_limits_of_other_json(tmp_path, is_zipped):
    chats = [chatgpt(gpt("user", "Beans?"), gpt("assistant", "In May."))]
    files = {"conversations.json": chats, "message_feedback.json": "[" + "{}," * 1_500_000 + "{}]"}
    for name, content in ({"export.zip": zipped(files)} if is_zipped else files).items():
        write(tmp_path / name, content)
    assert "1,000,000 values, which is the limit" in refusal(tmp_path)
