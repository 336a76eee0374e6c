"""Pairs in the forms that data sets and tables have: nothing is learned as a printed list, and nothing is dropped."""

from __future__ import annotations

import csv
import io
import json

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from orchestrator.data.errors import DataError
from orchestrator.data.formats.reading import Reading
from orchestrator.data.formats.tables import read_table
from orchestrator.data.rows.conversation_shapes import PAIR_FIELD
from orchestrator.preference_pairs.pair_rows import pair_in
from tests.orchestrator.conversations.test_inputs import answer, user

SYSTEM = {"role": "system", "content": "Be brief."}
TEXTS = st.text("ab é'\"\\\n,#.[]{}", min_size=1, max_size=8).map(lambda text: f"x{text}x")


def from_table(row, field=PAIR_FIELD):
    table = io.StringIO()
    csv.writer(table, lineterminator="\n").writerows([row, row.values()])
    return list(read_table(io.BytesIO(table.getvalue().encode()), field, "rows.csv", Reading()))


def as_numpy_prints(turns):
    """`Dataset.to_csv` and pandas write a column of lists from Arrow like this."""
    return str(np.array(turns, object))


@settings(max_examples=150, derandomize=True, deadline=None)
@given(st.data(), st.lists(TEXTS, min_size=6, max_size=6, unique=True), st.booleans(), st.booleans())
@pytest.mark.slow
def test_drawn_rows_lose_nothing(data, texts, has_system, has_history):
    prompt = [SYSTEM | {"content": texts[0]}] * has_system + [user(texts[1]), answer(texts[2])] * has_history
    prompt.append(user(texts[3]))
    repeated = prompt[data.draw(st.sampled_from([0, has_system, -1, len(prompt)])) :]
    ending = [answer(texts[4])] * data.draw(st.booleans())
    row = {
        data.draw(st.sampled_from(["prompt", "messages"])): prompt + ending,
        "chosen": [*repeated, answer(texts[4])],
        "rejected": [*repeated, answer(texts[5])],
    }
    write = data.draw(st.sampled_from([None, json.dumps, str, as_numpy_prints]))
    found = from_table({name: write(turns) for name, turns in row.items()}) if write else pair_in(row, "")
    assert [one.messages for one in found] == [[*prompt, answer(text)] for text in texts[4:]]
    assert [one.answers for one in found] == [[len(prompt)]] * 2
    assert not found[0].remarks


def test_a_table_of_single_answers_may_have_printed_turns_too():
    parts = answer(np.array([{"type": "text", "text": "A"}], object))
    for row in (
        {"messages": as_numpy_prints([user("Q"), parts])},
        {"prompt": as_numpy_prints([user("Q")]), "completion": str(answer("A"))},
        {"instruction": "Q", "output": str([answer("A")])},
    ):
        assert from_table(row, "text")[0].messages == [user("Q"), answer("A")]


def test_the_answer_at_the_end_of_the_messages_is_not_in_the_prompt():
    found = pair_in({"messages": [user("Q"), answer("good")], "chosen": "good", "rejected": "bad"}, "")
    assert [one.messages for one in found] == [[user("Q"), answer(text)] for text in ("good", "bad")]


@pytest.mark.parametrize(
    ("more", "name"), [({"prompt": "Another question"}, "prompt"), ({"prompt": "Q", "context": "Facts"}, "context")]
)
def test_what_whole_conversations_do_not_have_is_named(more, name):
    whole = {"chosen": [user("Q"), answer("a")], "rejected": [user("Q"), answer("b")]}
    assert [kind for _, kind in pair_in(whole | more, "")[0].remarks] == [repr(name)]


@pytest.mark.parametrize(
    ("cells", "said"),
    [
        ({"chosen": ["good", "fine"]}, "several texts in 'chosen'"),
        ({"chosen": "['good' 'fine']"}, "several texts in 'chosen'"),
        ({"chosen": [answer(["good", "fine"])]}, "several texts"),
        ({"chosen": str([user("Q"), answer("a")])[:-3]}, "printed turns in 'chosen'"),
        ({"chosen": as_numpy_prints([user("Q"), answer("a")] * 501)}, "printed turns in 'chosen'"),
        ({"chosen": str([answer("a")]).replace("'", "\u2019")}, "printed turns in 'chosen'"),
        ({"prompt": [user("Q"), answer("a third")]}, "ends with an answer"),
        ({"input": str(user("Q"))}, "turns in 'input'"),
    ],
)
def test_what_cannot_be_read_is_refused(cells, said):
    with pytest.raises(DataError, match=rf"rows\.csv, line 2 .*{said}"):
        from_table({"prompt": "Q", "chosen": "a", "rejected": "b"} | cells)


def test_a_list_is_an_answer_where_the_format_tells_it_from_a_text():
    row = {"prompt": "Q", "chosen": '["a", "b"]', "rejected": "[1, 2]"}
    assert [one.messages[1]["content"] for one in pair_in(row, "")] == ['["a", "b"]', "[1, 2]"]
    with pytest.raises(DataError, match="several texts"):
        pair_in(row | {"chosen": ["Good. ", "Fine."]}, "")
