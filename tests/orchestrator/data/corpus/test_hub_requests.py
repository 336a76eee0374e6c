"""Workers read the Hub without its API, fetch each range once, and outlast its rate limit."""

import io
import pickle
import random
from collections import Counter
from types import SimpleNamespace
from unittest.mock import Mock

import pyarrow
import pyarrow.parquet
import pytest
from huggingface_hub import HfFileSystem

from orchestrator.data.config import DataConfig
from orchestrator.data.corpus import file_search
from orchestrator.data.corpus.corpus import open_corpus
from orchestrator.data.corpus.parts import divide
from orchestrator.data.errors import DataError
from orchestrator.data.formats.ranged_file import RangedFile
from orchestrator.data.notes import Notes
from sharding.pretrained import retries
from tests.orchestrator.data.corpus.published import lines
from tests.orchestrator.data.corpus.test_published import on_the_hub

MIB = 2**20
CONFIG = DataConfig("hf://datasets/lab/web")


@pytest.fixture
def waits(monkeypatch):
    waited = []
    monkeypatch.setattr(retries, "sleep", waited.append)
    monkeypatch.setattr("huggingface_hub.utils._http.time", SimpleNamespace(sleep=waited.append))
    return waited


def corpus(name, mib):
    generator = random.Random(0)
    texts = [generator.randbytes(2**13).hex() for _ in range(64 * mib)]
    if name.endswith(".jsonl"):
        return texts, lines(texts)
    file = io.BytesIO()
    table = pyarrow.table({"id": range(len(texts)), "text": texts})
    pyarrow.parquet.write_table(table, file, row_group_size=128, compression="none")
    return texts, file.getvalue()


def read_by_workers(part_bytes, answers):
    sent = [pickle.dumps(part) for part in divide(open_corpus(CONFIG), CONFIG, part_bytes)]
    answers.clear()
    documents = []
    for part in sent:
        HfFileSystem.clear_instance_cache()
        documents += (document.decode() for document in pickle.loads(part).open(CONFIG, Notes()))
    return documents


@pytest.mark.slow
@pytest.mark.parametrize("parts", [1, 2])
@pytest.mark.parametrize("name", ["a b#1.jsonl", "a.parquet"])
def test_workers_call_no_api_and_fetch_little_more_than_the_file(name, parts, monkeypatch):
    monkeypatch.setattr(file_search, "HUB_BLOCK", 8 * MIB)
    texts, content = corpus(name, 34)
    answers = []
    with on_the_hub({f"data/{name}": content}, monkeypatch, watch=lambda *answer: answers.append(answer)):
        assert read_by_workers(32 * MIB // parts, answers) == texts
    assert all("/resolve/c0ffee/" in path for path, _ in answers)
    assert sum(size for _, size in answers) < len(content) + (parts - 1) * 1.5 * MIB + 1
    assert len(answers) <= 7 * parts


@pytest.mark.connected
def test_every_kind_of_request_is_repeated_after_a_429(monkeypatch, waits):
    asked = Counter()

    def refuse_at_first(path, size):
        asked[path] += 1
        return 429 if asked[path] == 1 else None

    with on_the_hub({"data/a.jsonl": lines(["Roses"])}, monkeypatch, watch=refuse_at_first):
        assert read_by_workers(MIB, []) == ["Roses"]


@pytest.mark.connected
def test_a_limit_that_never_ends_is_an_error(monkeypatch, waits):
    with on_the_hub({}, monkeypatch, watch=lambda path, size: 429), pytest.raises(DataError, match="429"):
        open_corpus(CONFIG)


@pytest.mark.parametrize(("headers", "seconds"), [({"RateLimit": '"api";r=0;t=55'}, 55), ({"Retry-After": "3"}, 3)])
def test_the_wait_is_that_which_the_hub_asks_for(headers, seconds, waits):
    limited = OSError()
    limited.response = SimpleNamespace(status_code=429, headers=headers)
    assert retries.retried(Mock(side_effect=[limited, "listed"])) == "listed"
    assert waits == [seconds]


@pytest.mark.parametrize("size", [0, 1, 300_000])
def test_any_reads_give_the_files_bytes_and_fetch_none_twice(size):
    generator = random.Random(size)
    content = generator.randbytes(size)
    fetched = []

    def fetch(start, end):
        fetched.append(end - start)
        return content[start:end]

    file = RangedFile(fetch, size, max(1, size))
    file.expect([(1000, 5000)])
    for _ in range(200):
        start = file.seek(generator.randrange(size + 2))
        count = generator.choice([0, 1, 9999])
        assert file.read(count) == content[start : start + count]
    file.seek(0)
    assert file.read() == content and sum(fetched) == size
