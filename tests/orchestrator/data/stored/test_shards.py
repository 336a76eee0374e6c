"""Shards give the samples of their source, are written once, and are read by ranges."""

from __future__ import annotations

import shutil
import threading
from pathlib import Path

import numpy as np
import pytest

from checkpoint.storage.store import Store
from orchestrator.artifacts.saved.loaded_tokenizer import load_tokenizer
from orchestrator.artifacts.saved.saved_tokenizer import save_tokenizer
from orchestrator.cli.main import main
from orchestrator.config.loading import as_yaml, load
from orchestrator.data.errors import DataError
from orchestrator.data.stored import place
from orchestrator.data.tokens.tokenizer import SubwordTokenizer
from orchestrator.run.checkpoints.held_out import save_held_out
from orchestrator.run.participants.run_settings import shared_settings
from orchestrator.run.preparation.resolve import resolve_data
from orchestrator.tickets.joining.ticket_config import with_corpus_if_there
from tests.orchestrator.data.stored.corpora import (
    BPE,
    CHATS,
    TEXTS,
    configured,
    files,
    opened,
    samples,
    write,
    write_rows,
)

FORMAT_1 = Path(__file__).parents[3] / "releases" / "shards"
FORMAT_2 = FORMAT_1.with_name("shards_2")


@pytest.fixture
def remote(tmp_path: Path) -> str:
    write_rows("rows.jsonl", TEXTS)
    write(url := f"memory://{tmp_path.name}", *BPE)
    return url


@pytest.mark.parametrize(
    ("rows", "settings"),
    [
        (TEXTS, BPE),
        (CHATS, BPE),
        (TEXTS + TEXTS[:20], []),
        (TEXTS * 3, []),
        (CHATS * 3, []),
        ([{"text": "".join(row["text"] for row in TEXTS)[:4095].encode()[:4095].decode("ascii", "replace")}], []),
    ],
    ids=["texts", "conversations", "some copies", "copies left out", "copied conversations", "one long document"],
)
@pytest.mark.slow
def test_shards_give_the_samples_of_their_source(rows, settings) -> None:
    write_rows("rows.jsonl", rows)
    write("shards", *settings)
    for length in ("train.seq_len=64", "train.seq_len=77"):
        source, shards = opened("data.source=rows.jsonl", length, *settings), opened("data.source=shards", length)
        assert np.array_equal(samples(shards), samples(source))
        own = {"notes": 0, "fingerprint": 0}
        assert vars(shards.description) | own == vars(source.description) | own
        assert shards.held_out() == source.held_out()
    assert opened("data.source=.", length, *settings).fingerprint == source.fingerprint, "shards are no text"


def test_what_was_written_is_not_encoded_again_and_nothing_else_takes_its_place(monkeypatch) -> None:
    write_rows("rows.jsonl", TEXTS)
    with monkeypatch.context() as patch, pytest.raises(ZeroDivisionError):
        patch.setattr("orchestrator.data.stored.shard_format.Manifest.dump", lambda manifest: 1 / 0)
        write("shards", *BPE)
    write("plain")
    for url, settings, other in (("plain", [], BPE), ("shards", BPE, [])):
        before = files(url).items()
        with pytest.raises(DataError, match="has shards of another tokenizer"):
            write(url, *other)
        for rows in (TEXTS[1:], TEXTS[:150]):
            with pytest.raises(DataError, match="has shards of another"):
                write(url, *settings, source=write_rows("other.jsonl", rows))
        assert files(url).items() >= before
    monkeypatch.setattr(SubwordTokenizer, "encode_batch", None)
    assert not write("shards", *BPE).was_complete
    monkeypatch.setattr(Store, "put", None)
    assert write("shards", *BPE, source=shutil.copy("rows.jsonl", "moved.jsonl")).was_complete
    with pytest.raises(DataError, match=r"has other files, such as moved\.jsonl"):
        write(str(Path.cwd()))


@pytest.mark.parametrize("harm", ["bit", "swap", "cut", "gone", "manifest", "tokenizer"])
def test_damage_is_noticed(harm: str) -> None:
    write_rows("rows.jsonl", TEXTS)
    write("shards", *BPE)
    name = {"manifest": "tessera-shards.json", "tokenizer": "tokenizer.json"}.get(harm, "shard-00001.tokens")
    path = Path("shards", name)
    content = bytearray(path.read_bytes())
    content[500] ^= 1
    path.write_bytes({"swap": files("shards")["shard-00002.tokens"], "cut": content[:134]}.get(harm, content))
    if harm == "gone":
        path.unlink()
    with pytest.raises(DataError, match=r"is (damaged|cut short|missing).*put the original back"):
        tokens = opened("data.source=shards")
        assert tokens.description and len(tokens.corpus.ids[2048:4000])


def test_a_participant_reads_little_more_than_it_uses_and_ahead_of_time(remote: str, monkeypatch) -> None:
    read, fetch = [], Store.fetch
    monkeypatch.setattr(Store, "fetch", lambda *given: read.append((given[1], found := fetch(*given))) or found)
    tokens = opened(f"data.source={remote}", "train.seq_len=1024")
    used = sum(tokens.microbatch(step, 1).size * 2 for step in range(20))
    assert [name for name, _ in read if not name.endswith(".tokens")] == ["tessera-shards.json"]
    assert used < sum(len(content) for _, content in read[1:]) < 1.04 * used and len(read) == 1 + 20 * 4
    tokens = opened(f"data.source={remote}", "train.steps=2")
    tokens.microbatch(0, 0)
    tokens._ahead._kept[1, 0].result()
    monkeypatch.setattr(Store, "fetch", None)
    assert tokens.microbatch(1, 0).shape == (4, 65)


def test_a_store_that_hangs_or_fails_is_said_in_words_and_tried_again(remote: str, monkeypatch) -> None:
    tokens, released = opened(f"data.source={remote}", "train.steps=1"), threading.Event()
    with monkeypatch.context() as patch:
        patch.setattr(place, "READ_S", 0.01)
        patch.setattr(Store, "fetch", lambda *given: released.wait())
        with pytest.raises(DataError, match=r"cannot be read \(reading shard-\d+\.tokens got no answer"):
            tokens.microbatch(0, 0)
        released.set()

    def refuse(*given, **more):
        raise PermissionError("Access Denied")

    with monkeypatch.context() as patch:
        patch.setattr("fsspec.implementations.memory.MemoryFileSystem.cat_file", refuse)
        with pytest.raises(DataError, match=r"Access Denied\); check the connection and the access rights"):
            tokens.microbatch(0, 1)
    assert tokens.microbatch(0, 0).shape == tokens.microbatch(0, 1).shape


def test_a_guest_and_an_export_get_data_and_tokenizer_from_the_url_alone(remote: str) -> None:
    owner = resolve_data(configured(f"data.source={remote}"))
    Path("rows.jsonl").unlink()
    guest = with_corpus_if_there(load(None, stored=[shared_settings(as_yaml(owner))]), None)
    assert resolve_data(guest).data == owner.data and owner.model.vocab_size == 300
    store = Store.open("checkpoints")
    assert load_tokenizer(store, owner.data).tokenizer.vocab_size == 300
    save_tokenizer(store, owner)
    save_held_out(store, owner)
    assert store.exists("tokenizer.json")
    assert resolve_data(configured(f"data.source={remote}", "data.tokenizer=checkpoints")).model.vocab_size == 300
    write("other", *BPE, source=write_rows("other.jsonl", CHATS))
    with pytest.raises(DataError, match="has shards of another tokenizer than"):
        resolve_data(configured(f"data.source={remote}", "data.tokenizer=other"))


def test_the_command_says_how_to_train(capfd) -> None:
    write_rows("rows.jsonl", TEXTS)
    for said in ("Wrote 200 documents", "Nothing to do: my shards has 200 documents"):
        assert main(["tokenize", "rows.jsonl", "my shards", *BPE]) == 0
        printed = capfd.readouterr().out
        assert said in printed and printed.endswith("tessera simulate 'data.source=my shards'\n")
    assert main(["tokenize", "rows.jsonl", "my shards"]) == 2
    assert "has shards of another tokenizer" in capfd.readouterr().err


def test_format_1_is_read() -> None:
    source, shards = (
        opened(f"data.source={write_rows('rows.jsonl', CHATS[:40] * 2)}", *BPE),
        opened(f"data.source={FORMAT_1}"),
    )
    assert shards.fingerprint == source.fingerprint and np.array_equal(samples(shards), samples(source))


def test_format_2_is_read_with_the_fingerprint_that_runs_have_signed() -> None:
    source = opened(f"data.source={write_rows('rows.jsonl', CHATS[:80] * 2)}", *BPE)
    shards = opened(f"data.source={FORMAT_2}")
    assert shards.fingerprint == "m22b407db1197950ccf3564aa60c8199" and np.array_equal(samples(shards), samples(source))


def test_complete_shards_of_format_1_are_left_as_they_are() -> None:
    shutil.copytree(FORMAT_1, "shards")
    assert write("shards", *BPE, source=write_rows("rows.jsonl", CHATS[:40] * 2)).was_complete
    with pytest.raises(DataError, match="has shards of another source"):
        write("shards", *BPE, source=write_rows("other.jsonl", CHATS[:40]))
    assert files("shards") == files(str(FORMAT_1))
