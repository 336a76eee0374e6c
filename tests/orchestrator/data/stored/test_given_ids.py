"""The files of nanoGPT, llm.c and `save_to_disk` are read as they are."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pytest

from checkpoint.storage.store import Store
from orchestrator.artifacts.saved.loaded_tokenizer import load_tokenizer
from orchestrator.artifacts.saved.saved_tokenizer import save_tokenizer
from orchestrator.data.errors import DataError
from orchestrator.data.samples.source import OpenTokens
from orchestrator.run.preparation.data_summary import data_lines
from orchestrator.run.preparation.resolve import resolve_data
from tests.orchestrator.data.stored.corpora import TEXTS, configured, opened, samples, write_rows

IDS = np.arange(6000) * 7 % 1000
GPT2, LLAMA3 = (20240520, 1, "<u2"), (20240801, 7, "<u4")


def llm_c(ids: np.ndarray, magic: int, version: int, dtype: str) -> bytes:
    return np.array([magic, version, len(ids), *[0] * 253], "<i4").tobytes() + ids.astype(dtype).tobytes()


def put(url: str, files: dict[str, bytes]) -> str:
    for name, content in files.items():
        Store.open(url).put(name, content)
    return url


def resolved(source: str, *settings: str):
    config = resolve_data(configured(f"data.source={source}", *settings))
    return config, OpenTokens(config.data, config.train)()


NANO = {"train.bin": IDS.astype("<u2").tobytes(), "val.bin": b"\xff" * 900, "meta.pkl": b"\x80", "input.txt": b"a"}


@pytest.mark.parametrize("where", ["data", "memory://given-ids"])
@pytest.mark.slow
def test_bin_files_of_all_kinds_give_their_ids_without_the_other_splits(where: str) -> None:
    def shards(kind) -> dict[str, bytes]:
        parts = {"web_train_000001.bin": IDS[:2500], "web_train_000002.bin": IDS[2500:], "web_val_000000.bin": IDS[:9]}
        return {name: llm_c(ids, *kind) for name, ids in parts.items()}

    sources = [put(f"{where}/{n}", files) for n, files in enumerate((NANO, shards(GPT2), shards(LLAMA3)))]
    found = [resolved(one, "model.vocab_size=1000") for one in (*sources, f"{where}/0/train.bin", f"{where}/1/*.bin")]
    for config, tokens in found:
        assert np.array_equal(tokens.corpus.ids[:], IDS) and np.array_equal(samples(tokens), samples(found[0][1]))
        assert config.data.fingerprint == tokens.fingerprint == found[0][1].fingerprint
    config, tokens = found[0]
    assert "val.bin (test or validation split)" in " ".join(data_lines(tokens.description, config))
    save_tokenizer(Store.open("checkpoints"), config)
    assert load_tokenizer(Store.open("checkpoints"), config.data).tokenizer.decode([7, 999]) == "7 999"


@pytest.mark.parametrize(
    ("content", "sentence"),
    [
        (NANO["train.bin"], "has the token id 999, but the vocabulary has only 256 ids; name the tokenizer"),
        (NANO["train.bin"][:-1], "odd number of bytes"),
        (IDS.astype("<u4").tobytes(), "32 or 64 bits and no header"),
        (llm_c(IDS, *GPT2)[:-2], "its header says 6,000 token ids"),
        (llm_c(IDS, 20240326, 3, "<u2"), "a file of llm.c, but not one of token ids"),
    ],
    ids=range(5),
)
def test_a_bin_file_that_cannot_be_right_is_one_sentence(content: bytes, sentence: str) -> None:
    with pytest.raises(DataError, match=sentence):
        resolved(put("data", {"train.bin": content}))


def test_text_that_is_called_bin_stays_text() -> None:
    assert resolved(put("data", {"train.bin": "grün ".encode() * 900}))[1].description.documents == 1


def save_to_disk(folder: str, rows: list[dict]) -> None:
    arrow = pytest.importorskip("pyarrow")
    Path(folder).mkdir(parents=True)
    names = [f"data-0000{number}-of-00002.arrow" for number in range(2)]
    for name, part in zip((*names, "cache-1.arrow"), (rows[:30], rows[30:], rows), strict=True):
        table = arrow.Table.from_pylist(part)
        with arrow.ipc.new_stream(f"{folder}/{name}", table.schema) as writer:
            writer.write_table(table)
    Path(folder, "state.json").write_text(json.dumps({"_data_files": [{"filename": name} for name in names]}))
    Path(folder, "dataset_info.json").write_text("{}")


def test_a_saved_dataset_gives_the_texts_of_its_train_split() -> None:
    for split in ("train", "test", "unsupervised"):
        save_to_disk(f"saved/{split}", TEXTS if split == "train" else TEXTS[::-1])
    Path("saved/dataset_dict.json").write_text('{"splits": ["train", "test", "unsupervised"]}')
    sources = (write_rows("rows.jsonl", TEXTS), "saved", "saved/train")
    assert len({opened(f"data.source={source}").fingerprint for source in sources}) == 1


def test_saved_input_ids_lose_their_padding_and_keep_their_labels() -> None:
    rows = [{"input_ids": [*ids, 0, 0], "attention_mask": [1] * 60 + [0, 0]} for ids in IDS.reshape(-1, 60).tolist()]
    save_to_disk("plain", rows)
    assert np.array_equal(resolved("plain", "model.vocab_size=1000")[1].corpus.ids[:], IDS)
    with pytest.raises(DataError, match="row 1 has the token id 413"):
        resolved("plain")
    save_to_disk("tuning", [row | {"labels": [-100] * 10 + row["input_ids"][10:]} for row in rows])
    batch = resolved("tuning", "model.vocab_size=1000")[1].microbatch(0, 0)
    assert (batch >= 0).tolist() == [[False] * 10 + [True] * 50 + [False] * 5] * 4
