"""Tasks write the same shards whoever runs them, and an interrupted job keeps what is finished."""

from __future__ import annotations

import gzip
import json
import os
import pickle
import random
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from checkpoint.storage.store import Store
from orchestrator.data.corpus.corpus import open_corpus
from orchestrator.data.corpus.parts import divide
from orchestrator.data.errors import DataError
from orchestrator.data.notes import Notes, Topic
from orchestrator.data.stored import segments
from orchestrator.data.stored.opening import open_ids
from orchestrator.data.stored.work_files import Extent, spans
from tests.orchestrator.data.chat.models import model_folder
from tests.orchestrator.data.stored.corpora import BPE, CHATS, TEXTS, configured, files, opened, write, write_rows

REPEATED = [*TEXTS, {"text": ""}, *TEXTS[::3], *({"text": f"n{n % 400}"} for n in range(700))]


class Shuffled:
    """Workers that get copies of their tasks, and finish them in any order."""

    count = 8

    def __init__(self) -> None:
        self.tasks: list[int] = []
        """The number of tasks of each round."""

    def run(self, task, items):
        numbered = list(enumerate(items))
        self.tasks.append(len(numbered))
        random.Random(0).shuffle(numbered)
        for number, item in numbered:
            copy, own = pickle.loads(pickle.dumps((task, item)))
            yield number, copy(own)


def write_source(shape: str, rows: list[dict]) -> str:
    lines = [json.dumps(row) + "\n" for row in rows]
    if shape == "files":
        Path(shape).mkdir()
        for start in range(0, len(rows), 50):
            Path(shape, f"{start:04d}.jsonl").write_text("".join(lines[start : start + 50]))
    elif shape.endswith(".gz"):
        Path(shape).write_bytes(gzip.compress("".join(lines).encode(), 0))
    elif shape.endswith(".parquet"):
        table = pytest.importorskip("pyarrow").Table.from_pylist(rows)
        options = {"row_group_size": 100, "compression": "none", "use_dictionary": False}
        pytest.importorskip("pyarrow.parquet").write_table(table, shape, **options)
    else:
        write_rows(shape, rows)
    return shape


@pytest.mark.slow
@pytest.mark.parametrize(
    ("shape", "rows", "settings"),
    [
        ("files", REPEATED, BPE),
        ("one.jsonl", REPEATED, []),
        ("one.jsonl", CHATS[:170] * 2, BPE),
        ("one.jsonl.gz", REPEATED, []),
        ("one.parquet", REPEATED, []),
    ],
    ids=["many files", "JSON Lines", "conversations", "gzip", "Parquet"],
)
def test_many_workers_write_the_bytes_of_one_process_and_the_ids_of_the_source(shape, rows, settings) -> None:
    source = write_source(shape, rows)
    workers = Shuffled()
    told = []
    shards = write("alone", *settings, source=source).shards
    write("spread", *settings, source=source, workers=workers, progress=told.append)
    assert files("spread") == files("alone") and min(workers.tasks) > 1
    assert not [name for name in files("spread") if name.startswith("work-")]
    plain = open_ids(configured(f"data.source={source}", *settings).data)
    assert np.array_equal(shards.ids[:], plain.ids[:]) and np.array_equal(shards.repeats, plain.repeats)
    assert np.array_equal(shards.index, plain.index)
    assert [Notes(shards.manifest.notes).total(one) for one in Topic] == [plain.notes.total(one) for one in Topic]
    encoding = [one for one in told if one.doing == "Tokenising"]
    assert [one.share for one in encoding] == sorted(one.share for one in encoding)
    assert (encoding[-1].share, encoding[-1].documents) == (pytest.approx(1), plain.record.documents)


def test_the_beginning_of_the_corpus_says_for_all_parts_whether_a_template_has_written_the_texts() -> None:
    tokenizer = f"data.tokenizer={model_folder(Path('model').absolute())}"
    written = [{"text": f"<turn>user\nHi {n}<over>\n<turn>assistant\nHello<over>"} for n in range(50)]
    source = write_source("files", written + TEXTS[:100])
    workers = Shuffled()
    shards = write("shards", tokenizer, source=source, workers=workers).shards
    plain = open_ids(configured(f"data.source={source}", tokenizer).data)
    assert workers.tasks[0] > 1 and shards.record.conversations and np.array_equal(shards.ids[:], plain.ids[:])


@pytest.mark.parametrize("size", [1, 2047, 2048, 2049, 4096])
def test_a_corpus_may_end_anywhere_in_a_shard(size: int) -> None:
    text = bytes(97 + n % 23 for n in range(size))
    Path("a.txt").write_bytes(text)
    shards = write(f"memory://{Path.cwd().name}", source="a.txt", workers=Shuffled()).shards
    assert np.array_equal(shards.ids[:], open_ids(configured("data.source=a.txt").data).ids[:])
    assert shards.ids[:].tobytes().startswith(text)


def test_spans_cover_the_extents_with_their_overlap() -> None:
    content = bytes(range(23))
    extents = [Extent("", start, stop, "") for start, stop in ((0, 0), (0, 4), (4, 5), (5, 5), (5, 20), (20, 23))]
    for size in range(1, 25):
        found = [
            b"".join(content[e.start : e.stop] for e in s.extents)[s.start : s.stop] for s in spans(extents, size, 1)
        ]
        assert found == [content[start : start + size + 1] for start in range(0, 23, size)]


@pytest.mark.parametrize(
    "content",
    [
        "".join(json.dumps(row) + "\r\n" for row in TEXTS[:30]),
        "\n\n".join(json.dumps(row | {"more": [{}, {"a": {}}]}, indent=0) for row in TEXTS[:30]),
        ",\n".join(map(json.dumps, TEXTS[:30])),
        "\n".join(map(json.dumps, [TEXTS[0], {"text": "}\n{" * 900}, None, TEXTS[1], TEXTS[2]])),
        json.dumps(TEXTS[:30], indent=0),
        json.dumps({"data": TEXTS[:30]}, indent=0),
        "\n".join(json.dumps(row["text"]) for row in TEXTS[:30]),
        "\ufeff" + "\n".join(map(json.dumps, TEXTS[:30])),
    ],
    ids=["Windows", "several lines a row", "commas", "a long row", "array", "object", "strings", "byte order mark"],
)
def test_the_ranges_of_a_file_have_each_row_once(content: str) -> None:
    Path("rows.jsonl").write_bytes(content.encode())
    data = configured("data.source=rows.jsonl").data
    corpus = open_corpus(data)
    for part_bytes in (17, 100, 1000):
        parts = divide(corpus, data, part_bytes)
        assert len(parts) > 1 and [one for part in parts for one in part.open(data, Notes())] == list(corpus)


@pytest.fixture
def encoded(monkeypatch) -> list[bytes]:
    """Gets each document that is encoded."""
    found: list[bytes] = []
    encode = segments.encode_documents
    monkeypatch.setattr(segments, "encode_documents", lambda some, *more: found.extend(some) or encode(some, *more))
    return found


@pytest.mark.slow
@pytest.mark.slow
@pytest.mark.parametrize("rows", [TEXTS[:14] * 2, CHATS[:90] * 2], ids=["texts", "conversations"])
def test_after_a_kill_in_any_write_it_continues_to_the_same_bytes(rows, monkeypatch) -> None:
    """The store is one without atomic writes: the interrupted file stays, with half of its content."""
    write_rows("rows.jsonl", rows)
    put = Store.put
    written = []
    limit = [0]

    def interrupted(store, name, content) -> None:
        written.append(name)
        put(store, name, content[: len(content) // 2] if len(written) == limit[0] else content)
        if len(written) == limit[0]:
            raise KeyboardInterrupt

    monkeypatch.setattr(Store, "put", interrupted)
    write("whole")
    writes = len(written)
    for at in range(1, writes + 1):
        limit[0] = at
        written.clear()
        with pytest.raises(KeyboardInterrupt):
            write(f"cut{at}")
        with pytest.raises(DataError, match=r"after `tessera tokenize` has finished|manifest .* is damaged"):
            opened(f"data.source=cut{at}")
        Path(f"cut{at}/.writing-of-a-killed-process").touch()
        write(f"cut{at}")
        assert files(f"cut{at}") == files("whole")
        assert len(written) <= writes + 2, "only the interrupted file and its receipt are written again"


def interrupt(url: str, monkeypatch, *settings: str, **options) -> None:
    with monkeypatch.context() as patch, pytest.raises(ZeroDivisionError):
        patch.setattr("orchestrator.data.stored.shard_writer.runs_of", lambda *given: 1 / 0)
        write(url, *settings, **options)


def test_a_later_attempt_neither_learns_nor_reads_what_is_finished(monkeypatch) -> None:
    Path("texts").mkdir()
    write_rows("texts/rows.jsonl", TEXTS)
    interrupt("texts/shards", monkeypatch, *BPE, source="texts")
    monkeypatch.setattr("orchestrator.data.tokens.tokenised.train_bpe", None)
    monkeypatch.setattr(segments, "documents_of", None)
    assert write("texts/shards", *BPE, source="texts").shards.record.documents == len(TEXTS)


def test_other_workers_continue_on_a_copy_of_the_source_without_encoding(encoded, monkeypatch) -> None:
    source = write_source("one.jsonl.gz", TEXTS)
    interrupt("shards", monkeypatch, source=source, workers=Shuffled())
    os.utime(source, (0, 0))
    assert write("shards", source=source).shards.record.documents == len(encoded) == len(TEXTS)


def test_a_bad_row_is_named_and_its_repair_keeps_the_work_before_it(encoded) -> None:
    write_rows("rows.jsonl", [*TEXTS, {"text": 123}])
    with pytest.raises(DataError, match=r"rows\.jsonl from byte [\d,]+, line \d+ has no text in the field"):
        write("shards")
    write_rows("rows.jsonl", [*TEXTS, {"text": "1"}])
    assert write("shards").shards.record.documents == len(encoded) == len(TEXTS) + 1


def test_a_damaged_working_file_is_never_used_and_written_again(monkeypatch) -> None:
    write_rows("rows.jsonl", TEXTS)
    write("whole")
    interrupt("shards", monkeypatch)
    path = max(Path("shards").glob("work-ids-*.part"))
    path.write_bytes(b"?" + path.read_bytes()[1:])
    with pytest.raises(DataError, match=f"{path.name} in 'shards' was damaged"):
        write("shards")
    assert write("shards").kept and files("shards") == files("whole")


@pytest.mark.parametrize("rows", [TEXTS + CHATS[:1], CHATS + TEXTS[:1]], ids=["texts", "conversations"])
def test_a_source_with_both_kinds_is_refused_although_no_part_has_both(rows) -> None:
    with pytest.raises(DataError, match="a run trains on one kind"):
        write("shards", source=write_source("files", rows))


def test_an_empty_source_says_why_and_leaves_nothing() -> None:
    with pytest.raises(DataError, match=r"is empty \(2 of its rows are left out"):
        write("shards", source=write_rows("rows.jsonl", [{"text": ""}] * 2))
    assert not Path("shards").exists()


def test_the_name_of_a_file_need_not_be_unicode(monkeypatch) -> None:
    Path("texts").mkdir()
    write_rows(os.fsdecode(b"texts/gr\xfcn.jsonl"), TEXTS[:5])
    interrupt("shards", monkeypatch, source="texts")
    assert write("shards", source="texts").shards.record.documents == 5


def test_a_node_that_does_not_share_the_folder_says_so() -> None:
    class Elsewhere(Shuffled):
        def run(self, task, items):
            [job] = task.args
            job = replace(job, work=replace(job.work, store=Store.open("another disk")))
            return enumerate(task.func(job, item) for item in items)

    with pytest.raises(DataError, match="does not see 'shards'; name a folder that all nodes share"):
        write("shards", source=write_rows("rows.jsonl", TEXTS), workers=Elsewhere())
