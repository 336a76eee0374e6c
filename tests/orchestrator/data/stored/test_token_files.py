"""The files of Megatron, NumPy and datatrove are read by their headers and indexes, and become shards."""

from __future__ import annotations

import gzip
import io
import struct
from pathlib import Path

import numpy as np
import pytest
import tokenizers

from orchestrator.cli.main import main
from orchestrator.data.config import DataConfig
from orchestrator.data.corpus.corpus import open_corpus
from orchestrator.data.corpus.files import TextFiles
from orchestrator.data.errors import DataError
from orchestrator.data.fingerprint import covers_blocks
from orchestrator.data.notes import Topic
from orchestrator.data.samples.source import OpenTokens
from orchestrator.data.stored.opening import open_ids
from orchestrator.data.tokens.tokenizer import SubwordTokenizer
from orchestrator.run.preparation.resolve import resolve_data
from tests.orchestrator.data.stored.corpora import configured, files, samples, write
from tests.orchestrator.data.stored.test_given_ids import GPT2, llm_c, put
from tests.orchestrator.data.stored.written_by_libraries import write as libraries
from tests.orchestrator.run.checkpoints import test_changed_settings as runs

END = 499
NUMBERS = "data.num_ids=500"
TOKENIZER = "data.tokenizer=tokenizer.json"
DOCUMENTS = [np.random.default_rng(seed).integers(0, END, 3 + seed * 37 % 200) for seed in range(60)]
ENDED = [np.append(document, END) for document in DOCUMENTS]
IDS = np.concatenate(ENDED)


@pytest.fixture(autouse=True)
def tokenizer(folder) -> None:
    made = tokenizers.Tokenizer(tokenizers.models.WordLevel({f"w{id}": id for id in range(END)}, "w0"))
    made.add_special_tokens(["<|endoftext|>"])
    made.save("tokenizer.json")


def megatron(documents, dtype="<u2", name="web_text_document", pieces=1) -> dict[str, bytes]:
    """Each document is `pieces` sequences, as with --split-sentences."""
    lengths = np.array([len(piece) for document in documents for piece in np.array_split(document, pieces)])
    code = {"<u2": 8, "<i4": 4, "<i8": 5}[dtype]
    index = struct.pack("<9sQBQQ", b"MMIDIDX", 1, code, len(lengths), len(documents) + 1)
    index += lengths.astype("<i4").tobytes()
    index += ((np.cumsum(lengths) - lengths) * np.dtype(dtype).itemsize).astype("<i8").tobytes()
    index += (np.arange(len(documents) + 1) * pieces).astype("<i8").tobytes()
    return {f"{name}.bin": np.concatenate(documents).astype(dtype).tobytes(), f"{name}.idx": index}


def datatrove(documents, width=2) -> dict[str, bytes]:
    ends = np.cumsum(list(map(len, documents)))
    return {
        "00000_shuffled.ds": np.concatenate(documents).astype(f"<u{width}").tobytes(),
        "00000_shuffled.ds.index": ends.astype("<u8").tobytes(),
        "00000_shuffled.ds.metadata": f"gpt2|{width}\n{ends[-1]}\n6 kT".encode(),
    }


def saved(array) -> bytes:
    file = io.BytesIO()
    np.save(file, array)
    return file.getvalue()


def ids_of(source: str, *settings: str):
    return open_ids(configured(f"data.source={source}", *settings).data)


LAYOUTS = {
    "Megatron": megatron(ENDED) | megatron(ENDED[:1], name="web_valid_text_document"),
    "Megatron with 32 bits": megatron(ENDED, "<i4", "train"),
    "Megatron in two files": megatron(ENDED[:9], name="a") | megatron(ENDED[9:], "<i8", "b") | {"web.jsonl": b"{}"},
    "Megatron without ends": megatron(DOCUMENTS),
    "Megatron in sentences": megatron(DOCUMENTS, "<i4", pieces=3),
    "datatrove": datatrove(ENDED),
    "datatrove with 32 bits and without ends": datatrove(DOCUMENTS, 4),
    "datatrove without an index": {name: file for name, file in datatrove(ENDED, 4).items() if "index" not in name},
    "NumPy": {"web_train_000001.npy": saved(IDS.astype("<u2")), "web_val_000000.npy": saved(IDS[:9])},
    "NumPy called bin": {"train.bin": saved(IDS)},
    "NumPy as a matrix": {"ids.npy": saved(IDS.astype(">i4").reshape(2, -1))},
    "NumPy with labels": {"train_ids.npy": saved(IDS), "train_labels.npy": saved(IDS[:9])},
    "OLMo": {"part-0.npy": IDS.astype("<u2").tobytes(), "part-0.csv.gz": gzip.compress(b"0,9,a\n")},
    "nanoGPT with lengths": {"train.bin": IDS.astype("<u2").tobytes(), "train_sizes.npy": saved(IDS[:9])},
    "nanoGPT": {"train.bin": IDS.astype("<u2").tobytes()},
    "llm.c": {"web_train_000001.bin": llm_c(IDS, *GPT2)},
}


@pytest.mark.parametrize("layout", LAYOUTS)
def test_each_layout_gives_the_ids_with_their_documents_ends_also_as_shards(layout: str, monkeypatch) -> None:
    ids = ids_of(put("data", LAYOUTS[layout]), TOKENIZER).ids
    assert np.array_equal(ids[:], IDS)
    assert all(np.array_equal(ids[start : start + 4], IDS[start : start + 4]) for start in range(50))
    monkeypatch.setattr(SubwordTokenizer, "encode_batch", None)
    shards = write("shards", TOKENIZER, source="data").shards
    assert np.array_equal(shards.ids[:], IDS) and covers_blocks(shards.record.fingerprint)
    assert shards.record.documents == len(DOCUMENTS)


@pytest.mark.parametrize(
    "name", ["megatron_uint16", "megatron_int32_sentences_without_ends", "datatrove", "datatrove_without_ends"]
)
def test_files_that_the_formats_own_libraries_have_written_give_the_ids_of_their_texts(name: str) -> None:
    path = libraries.HERE / "tokenizer.json"
    texts = [f"{text} {libraries.END}" for text in libraries.TEXTS]
    expected = [id for encoding in tokenizers.Tokenizer.from_file(str(path)).encode_batch(texts) for id in encoding.ids]
    assert ids_of(str(libraries.HERE / name), f"data.tokenizer={path}").ids[:].tolist() == expected


@pytest.mark.parametrize("source", ["data/a", "data/a.idx", "data/a.bin", "data/*.bin", "memory://megatron/a.bin"])
def test_megatrons_index_is_found_by_any_name_of_the_pair(source: str) -> None:
    ids = IDS
    put("memory://megatron" if "://" in source else "data", megatron([ids], "<i4", "a"))
    assert np.array_equal(ids_of(source, NUMBERS).ids[:], ids)


@pytest.mark.parametrize("source", ["data", "data/*.bin"])
def test_all_of_megatrons_pairs_are_read_but_the_held_out_ones(source: str) -> None:
    pairs = {"books": ENDED[:9], "c4_train": ENDED[9:20], "c4_valid": ENDED[:1], "wiki": ENDED[20:]}
    for name, documents in pairs.items():
        put("data", megatron(documents, name=f"{name}_text_document"))
    assert np.array_equal(ids_of(source, TOKENIZER).ids[:], IDS)


def test_an_array_beside_rows_is_named_as_left_out() -> None:
    corpus = ids_of(put("data", {"train.jsonl": b'{"text": "Roses"}\n', "train_y.npy": saved(IDS)}))
    assert corpus.ids[:].tobytes() == b"Roses\0"
    assert corpus.notes.of(Topic.LEFT) == [("NumPy array beside the corpus", 1, ["train_y.npy"])]


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("held.md", b"# Roses\n"),
        ("held", b"Roses\n"),
        ("valid.txt.gz", gzip.compress(b"Roses\n")),
        ("manual.pdf", b"%PDF-1.7\n" + bytes(99)),
        ("manual", b"%PDF-1.7\n" + bytes(99)),
    ],
    ids=range(5),
)
def test_the_type_of_ids_does_not_make_ids_of_a_text(name: str, content: bytes) -> None:
    put("data", {name: content, "web.tok": IDS.astype("<u4").tobytes()})
    assert isinstance(open_corpus(DataConfig(f"data/{name}", id_type="uint32")), TextFiles)
    assert np.array_equal(ids_of("data/web.tok", NUMBERS, "data.id_type=uint32").ids[:], IDS)


WITHOUT_ENDS = megatron(DOCUMENTS[:30], name="a") | megatron(DOCUMENTS[30:], name="b")
WITHOUT_INDEXES = {name: content for name, content in WITHOUT_ENDS.items() if name.endswith(".bin")}
"""What 0.7.0 saw of those files."""


@pytest.mark.parametrize(
    "settings",
    [
        ["data.source=data/a.bin"],
        ["data.source=data/a.bin", "data.validation=data/b.bin"],
        ["data.mix=[{source: data/a.bin}, {source: data/b.bin}]"],
    ],
    ids=["one", "validation", "mix"],
)
def test_no_ends_are_added_for_a_run_that_has_the_fingerprint_of_the_stored_ids(settings: list[str]) -> None:
    put("data", WITHOUT_INDEXES)
    begun = resolve_data(configured(TOKENIZER, *settings))
    expected = samples(OpenTokens(begun.data, begun.train)())
    put("data", WITHOUT_ENDS)
    assert resolve_data(configured(TOKENIZER, *settings)).data.fingerprint != begun.data.fingerprint
    again = resolve_data(configured(TOKENIZER, *settings, f"data.fingerprint='{begun.data.fingerprint}'"))
    assert np.array_equal(samples(OpenTokens(again.data, again.train)()), expected)


def test_a_run_that_has_begun_without_added_ends_resumes_with_its_next_sample() -> None:
    corpus = Path(put("data", WITHOUT_INDEXES), "a.bin").absolute()
    begun = runs.config(corpus, TOKENIZER)
    expected = runs.samples(begun, 10, 12)
    runs.save(begun, 10)
    put("data", WITHOUT_ENDS)
    resumed, told = runs.resume(corpus, TOKENIZER)
    assert (resumed.checkpoint.first_sample, told) == (80, [])
    assert runs.samples(resumed, 10, 12) == expected


def test_numpys_header_is_known_under_any_ending() -> None:
    assert np.array_equal(ids_of(put("data", {"web.tok": saved(IDS)}) + "/web.tok", NUMBERS).ids[:], IDS)


@pytest.mark.slow
@pytest.mark.parametrize(("name", "dtype"), [("train.bin", "int32"), ("part-0-00000.npy", "int64")])
def test_wide_ids_without_a_header_are_asked_for(name: str, dtype: str) -> None:
    ids = np.arange(100_000, 104_000)
    source = put("data", {name: ids.astype(dtype).tobytes()})
    with pytest.raises(DataError, match=f"data.id_type=u?{dtype}"):
        ids_of(source, "data.num_ids=104000")
    assert np.array_equal(ids_of(source, "data.num_ids=104000", f"data.id_type={dtype}").ids[:], ids)


MEGATRON = megatron(ENDED, name="a")


@pytest.mark.parametrize(
    ("given", "sentence"),
    [
        (MEGATRON | {"a.bin": MEGATRON["a.bin"][:-2]}, "but its index says"),
        (MEGATRON | {"a.idx": MEGATRON["a.idx"][:-8]}, r"a\.idx .* is cut short"),
        (MEGATRON | {"a.idx": b"TNTIDX\0\0" + bytes(90)}, "Megatron's mmap format"),
        (datatrove(ENDED) | {"00000_shuffled.ds": IDS[:-1].astype("<u2").tobytes()}, "but its index says"),
        ({"a.npy": saved(IDS)[:-8]}, "but its header says"),
        ({"a.npy": saved(IDS.astype("f4"))}, "a NumPy array of float32"),
        ({"a.npy": saved(np.asfortranarray(IDS.reshape(2, -1)))}, "stored by columns"),
        ({"a.npy": saved(IDS - 100)}, "has the token id -100"),
    ],
    ids=range(8),
)
def test_a_file_that_cannot_be_right_is_one_sentence(given: dict[str, bytes], sentence: str) -> None:
    with pytest.raises(DataError, match=sentence):
        ids_of(put("data", given), NUMBERS)


def test_shards_of_ids_know_their_copies_and_their_source() -> None:
    long = np.append(np.arange(5000) % END, END)  # it is longer than a task's range
    documents = [*ENDED, long, *ENDED[1:21]]
    shards = write("shards", NUMBERS, source=put("data", megatron(documents))).shards
    assert np.array_equal(shards.ids[:], np.concatenate(documents)) and shards.record.copies == 20
    before = files("shards")
    assert write("shards", NUMBERS, source="data").was_complete
    with pytest.raises(DataError, match="another source"):
        write("shards", NUMBERS, source=put("other", megatron(documents[:-1])))
    with pytest.raises(DataError, match="another tokenizer"):
        write("shards", TOKENIZER, source="data")
    assert files("shards") == before


def test_the_commands_say_how_the_ids_were_read(capfd) -> None:
    put("data", megatron(DOCUMENTS, "<i4"))
    assert main(["data", "data.source=data", TOKENIZER, "train.seq_len=16"]) == 0
    printed = capfd.readouterr().out
    assert "token ids in 60 documents" in printed and f"w{DOCUMENTS[0][0]} w{DOCUMENTS[0][1]}" in printed
    assert "32-bit token ids of Megatron, with the id 499 added after each document" in printed
    assert main(["tokenize", "data", "shards", "model.vocab_size=500"]) == 0
    assert "with a vocabulary of 500" in capfd.readouterr().out and Path("shards/tessera-shards.json").exists()
    assert main(["data", "data.source=shards", "train.seq_len=16"]) == 0
    assert f"{DOCUMENTS[0][0]} {DOCUMENTS[0][1]}" in capfd.readouterr().out
