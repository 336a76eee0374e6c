"""A published corpus gives the documents of its train split, in its own layout, from a folder, a bucket or the Hub."""

from __future__ import annotations

import contextlib
import gzip
import json
import pickle
import random
import tracemalloc

import fsspec
import numpy as np
import pyarrow
import pyarrow.parquet
import pytest
import tokenizers
from huggingface_hub import HfFileSystem, constants

from orchestrator.cli.main import main
from orchestrator.data.addresses import as_file_address
from orchestrator.data.config import DataConfig
from orchestrator.data.corpus.corpus import open_corpus
from orchestrator.data.corpus.parts import divide
from orchestrator.data.errors import DataError
from orchestrator.data.notes import Notes
from orchestrator.data.samples import overlap
from orchestrator.data.stored.opening import open_ids
from orchestrator.data.stored.shard_writer import write_shards
from tests.orchestrator.data.corpus.published import (
    FIRST,
    HELD,
    LAYOUTS,
    REST,
    TRAINED,
    gz,
    hub,
    lines,
    parquet,
    wet,
    zst,
    zstd,
)
from tests.orchestrator.data.corpus.reading import read, refusal, write


@pytest.fixture(autouse=True)
def own_cache(tmp_path_factory, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path_factory.mktemp("cache")))


def downloaded(folder, files):
    for name, content in files.items():
        write(folder / name, content)
    return folder


@pytest.mark.parametrize("layout", LAYOUTS)
def test_only_the_documents_of_the_train_split_are_read(tmp_path, layout):
    assert read(downloaded(tmp_path, LAYOUTS[layout]))[0] == TRAINED
    bucket = fsspec.filesystem("memory")
    bucket.pipe({f"/published/{name}": content for name, content in LAYOUTS[layout].items()})
    try:
        assert read("memory://published")[0] == TRAINED
    finally:
        bucket.rm("/published", recursive=True)


def test_the_data_command_names_what_it_has_taken_and_left_out_and_shards_have_no_other_split(tmp_path, capfd):
    source = downloaded(tmp_path / "pile", LAYOUTS["the Pile"])
    assert main(["data", f"data.source={source}", "train.seq_len=64"]) == 0
    printed = capfd.readouterr().out
    assert "Files read: 00.jsonl.zst, 01.jsonl.zst (as JSON)" in printed and "about the tides" in printed
    assert "test.jsonl.zst, val.jsonl.zst (test or validation split)" in printed and "SHA256SUMS.txt" in printed
    shards = write_shards(DataConfig(str(source)), str(tmp_path / "shards")).shards
    assert shards.ids[:].tobytes().decode().split("\0") == [*TRAINED, ""]


def test_a_preview_reads_only_the_beginnings_of_some_files(tmp_path, capfd):
    files = LAYOUTS["the Pile"] | {"train/01.jsonl.zst": b"damaged", "train/02.jsonl": lines(HELD) + b"damaged"}
    assert main(["data", "--preview", "--samples", "2", f"data.source={downloaded(tmp_path, files)}"]) == 0
    printed = capfd.readouterr().out
    assert "3 files, from train/00.jsonl.zst to train/02.jsonl" in printed and "val.jsonl.zst (test or" in printed
    assert f"00.jsonl.zst begins with:\n{TRAINED[0]}" in printed and f"02.jsonl begins with:\n{HELD[0]}" in printed


@pytest.mark.parametrize(
    ("trained", "held_out"),
    [
        (["data/00.jsonl.zst"], ["data/val.jsonl.zst"]),
        (["part-0.parquet", "part-1.parquet"], ["validation.parquet"]),
        (["part.0.parquet"], ["val/part.0.parquet"]),
        (["web/part.0.parquet"], ["web/val/data.parquet"]),
        (["training_data/train.jsonl.zst"], ["training_data/test.jsonl.zst"]),
        (["training_data/train/a.jsonl.zst"], ["training_data/test/a.jsonl.zst"]),
        (["dev_corpus/00.jsonl.zst"], ["dev_corpus/val.jsonl.zst"]),
        (["train_test_split/train.jsonl.zst"], ["train_test_split/test.jsonl.zst"]),
    ],
)
def test_splits_stay_apart_in_any_folder_and_beside_any_numbered_parts(tmp_path, trained, held_out):
    rows = parquet if trained[0].endswith(".parquet") else zst
    files = {name: rows([name]) for name in (*trained, *held_out)}
    texts, said = read(downloaded(tmp_path, files))
    assert texts == trained and f"{held_out[0]} (test or validation split)" in said


@pytest.mark.parametrize("field", ["body", "raw_content", "Inhalt"])
@pytest.mark.parametrize("name", ["new.jsonl", "new.json", "search_results.jsonl"])
def test_loose_rows_beside_compressed_ones_are_read_whatever_their_field(tmp_path, name, field):
    texts = ["The ferry left at eight.", "The ferry leaves at nine."]
    old, new = (json.dumps({field: text}).encode() + b"\n" for text in texts)
    files = {"2023/old.jsonl.gz": gzip.compress(old), name: new, "stats.json": {"rows": 2}}
    assert read(downloaded(tmp_path, files), field)[0] == texts


ARTICLE = "https://a.example\n" + " ".join(["Roses are red."] * 900)


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ({"a.jsonl.gz": gz(FIRST), "notes.txt": "See https://a.example"}, [*FIRST, "See https://a.example"]),
        ({"old/a.jsonl.gz": gz(FIRST), "more.jsonl": lines(HELD)}, [*HELD, *FIRST]),
        ({"chats.jsonl": lines(FIRST), "test.jsonl": lines(HELD)}, [*FIRST, *HELD]),
        ({"links.txt": "https://a.example", "poem.txt": "Roses"}, ["https://a.example", "Roses"]),
        ({"train/a.txt.gz": gzip.compress(b"Roses"), "valid.txt.gz": gzip.compress(b"Violets")}, ["Roses"]),
        ({"faq.csv": "id,text\n1,Roses\n", "terms.csv": "id,text\n1,Violets\n"}, ["Roses", "Violets"]),
        ({"a.jsonl.gz": gz(FIRST), "b.txt": "https://a.example\nRoses"}, [*FIRST, "https://a.example\nRoses"]),
        ({"a.jsonl.gz": gz(FIRST), "b.txt": ARTICLE}, [*FIRST, ARTICLE]),
        ({"dev/setup.txt": "Roses", "dog training.txt": "Violets"}, ["Roses", "Violets"]),
        ({"notes_2023.jsonl": lines(HELD), "code/dev/a.jsonl": lines(FIRST)}, [*FIRST, *HELD]),
    ],
)
def test_a_persons_own_files_beside_rows_are_read(tmp_path, files, expected):
    assert read(downloaded(tmp_path, files))[0] == expected


@contextlib.contextmanager
def on_the_hub(files, monkeypatch, **options):
    with hub(files, **options) as address:
        monkeypatch.setattr(constants, "ENDPOINT", address)
        monkeypatch.setattr(
            constants, "HUGGINGFACE_CO_URL_TEMPLATE", address + "/{repo_id}/resolve/{revision}/{filename}"
        )
        monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
        monkeypatch.setattr(constants, "HF_HUB_DISABLE_IMPLICIT_TOKEN", True)
        HfFileSystem.clear_instance_cache()
        try:
            yield
        finally:
            HfFileSystem.clear_instance_cache()


@pytest.mark.connected
@pytest.mark.parametrize(
    ("layout", "source", "expected"),
    [
        ("FineWeb", "hf://datasets/lab/web", TRAINED),
        ("FineWeb", "hf://datasets/lab/web/sample/*/*.parquet", FIRST[:2]),
        ("the Pile", "hf://datasets/lab/web", TRAINED),
        ("the Pile", "hf://datasets/lab/web/val.jsonl.zst", HELD),
    ],
)
def test_the_hub_is_read_by_its_addresses(layout, source, expected, monkeypatch):
    with on_the_hub(LAYOUTS[layout], monkeypatch):
        config = DataConfig(source)
        assert open_ids(config).ids[:].tobytes().decode().split("\0") == [*expected, ""]
        assert open_corpus(config).stamp(), "or each start would download all of it"


ONLY_LISTS = {
    "README.md": b"---\nlicense: odc-by\n---\n",
    "LICENSE.md": b"Free.",
    "web.py": b"URLS = []\n",
    "urls/v1.txt": b"https://a.example/v1/books-0000.json.gz\n",
    "urls/v1_7.txt": b"https://a.example/v1_7/books-0000.json.gz\nhttps://a.example/v1_7/wiki.jsonl\n",
}
VARIANTS = {
    "README.md": b"---\nconfigs:\n- config_name: en\n  data_files:\n  - split: train\n    path: en/c4-train.*.json.gz\n"
    b"- config_name: en.noclean\n  data_dir: en.noclean\n- config_name: de\n  data_files: de/*\n---\n",
    "en.noclean/c4-train.00000.json.gz": gz(FIRST),
    "en/c4-train.00000.json.gz": gz(REST),
}


def test_a_folder_with_only_addresses_of_files_is_refused_with_the_command_that_fetches_them(tmp_path):
    with pytest.raises(DataError, match=r"only lists of their addresses .* `wget -x -P corpus -i \S+/urls/v1_7.txt`"):
        read(downloaded(tmp_path / "lists", ONLY_LISTS))
    assert read(tmp_path / "lists/urls/v1.txt")[0] == [ONLY_LISTS["urls/v1.txt"].decode()]
    assert read(downloaded(tmp_path / "links", {"a.txt": "https://a.example"}))[0] == ["https://a.example"]


def test_a_folder_with_several_configurations_is_read_with_a_warning(tmp_path):
    texts, said = read(downloaded(tmp_path / "both", VARIANTS))
    assert texts == TRAINED and "Warning: several configurations are read together (en, en.noclean)" in said
    assert f"data.source={tmp_path}/both/en/c4-train.*.json.gz" in said
    texts, said = read(
        downloaded(tmp_path / "en", {name: VARIANTS[name] for name in VARIANTS if "noclean" not in name})
    )
    assert texts == REST and "Warning" not in said


@pytest.mark.connected
@pytest.mark.parametrize(
    ("files", "says"),
    [
        (ONLY_LISTS, "`hf download lab/web urls/v1_7.txt --repo-type dataset --local-dir .` and `wget -x -P corpus -i"),
        (VARIANTS, "such as 'data.source=hf://datasets/lab/web/en/c4-train.*.json.gz' for en."),
    ],
    ids=["lists", "configurations"],
)
def test_a_page_that_is_not_one_corpus_says_what_to_name(files, says, monkeypatch):
    with on_the_hub(files, monkeypatch), pytest.raises(DataError) as caught:
        open_corpus(DataConfig("hf://datasets/lab/web"))
    assert says in str(caught.value)


def test_an_excerpt_of_a_wikis_dump_is_text_and_so_is_a_dump_on_request(tmp_path):
    text = '<mediawiki xmlns="http://www.mediawiki.org/xml/export-0.3/">\n  <page>Tides</page>\n'
    assert read(write(tmp_path / "enwik8", text))[0] == [text]
    assert "data.format=text" in refusal(write(tmp_path / "enwiki.xml-p1p9.gz", gzip.compress(text.encode())))
    assert read(tmp_path / "enwiki.xml-p1p9.gz", format="text")[0] == [text]


@pytest.mark.parametrize(
    ("page", "address"),
    [
        ("lab/web", "hf://datasets/lab/web"),
        ("lab/web/tree/main/sample/10BT/", "hf://datasets/lab/web/sample/10BT"),
        ("lab/web/blob/v1.2/a%20b.jsonl", "hf://datasets/lab/web@v1.2/a b.jsonl"),
    ],
)
def test_the_address_of_a_datasets_page_names_its_files(page, address):
    assert as_file_address(f"https://huggingface.co/datasets/{page}") == address


def test_zstandard_with_a_long_window_is_read(tmp_path):
    packer = zstd.ZstdCompressor(
        options={zstd.CompressionParameter.window_log: 31, zstd.CompressionParameter.strategy: 1}
    )
    assert read(write(tmp_path / "RC_2020-01.zst", packer.compress(lines(TRAINED)) + packer.flush()))[0] == TRAINED


@pytest.mark.parametrize(
    ("name", "content", "says"),
    [
        ("a.warc.gz", wet(["HTTP/1.1 200 OK\r\n\r\n<html>"], "response", "application/http"), "name the crawl's WET"),
        ("a.warc.wet", wet(TRAINED, packed=False)[:-30], "is cut short or damaged in record 13"),
        ("a.warc.wet.gz", wet(TRAINED)[:-30], "it is cut short"),
        ("a.jsonl.zst", zst(TRAINED)[:-9], "it is cut short"),
        ("enwiki.xml", '<mediawiki xmlns="http://www.mediawiki.org/xml/export-0.11/">', "wikiextractor --json"),
        ("c4.tfrecord", b"\x10\0\0\0", "save its records as Parquet or JSON Lines"),
    ],
    ids=range(6),
)
def test_a_container_that_cannot_be_read_says_what_to_do(tmp_path, name, content, says):
    assert says in refusal(write(tmp_path / name, content))


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["parquet", "jsonl.zst"])
def test_ten_times_the_size_of_a_file_take_no_more_memory(tmp_path, kind):
    def peak(rows):
        generator = random.Random(rows)
        texts = [generator.randbytes(2000).hex() for _ in range(rows)]
        path = tmp_path / f"{rows}.{kind}"
        if kind == "parquet":
            pyarrow.parquet.write_table(pyarrow.table({"text": texts}), path, write_batch_size=64)
        else:
            path.write_bytes(zstd.compress(lines(texts), -1))
        of_arrow = pyarrow.total_allocated_bytes()
        tracemalloc.start()
        try:
            most = max(pyarrow.total_allocated_bytes() for _ in open_corpus(DataConfig(str(path))))
            return most - of_arrow + tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    assert peak(11_000) <= 1.3 * peak(1100)


@pytest.mark.slow
def test_the_ids_are_those_of_datasets_with_transformers_tokenizer(tmp_path):
    datasets = pytest.importorskip("datasets")
    transformers = pytest.importorskip("transformers")
    learned = tokenizers.ByteLevelBPETokenizer()
    learned.train_from_iterator(TRAINED, 300, special_tokens=["<|endoftext|>"], show_progress=False)
    learned.save(str(tmp_path / "learned.json"))
    theirs = transformers.PreTrainedTokenizerFast(
        tokenizer_file=str(tmp_path / "learned.json"), eos_token="<|endoftext|>"
    )
    theirs.save_pretrained(tmp_path / "model")
    # `datasets` takes these two by their files, because it would also read Dolma's attributes and the lists.
    patterns = {"DCLM": "global-shard_*/*/*", "Dolma": "documents/*.json.gz"}
    for layout in ("FineWeb", "FineWeb 2", "the Pile", "SlimPajama", "C4", "The Stack", *patterns):
        folder = downloaded(tmp_path / layout.replace(" ", "_"), LAYOUTS[layout])
        rows = datasets.load_dataset(
            str(folder),
            data_files=patterns.get(layout),
            split="train",
            streaming=True,
            cache_dir=str(tmp_path / "cache"),
        )
        texts = [row.get("text") or row["content"] for row in rows]
        expected = [token for ids in theirs(texts).input_ids for token in (*ids, theirs.eos_token_id)]
        assert open_ids(DataConfig(str(folder), tokenizer=str(tmp_path / "model"))).ids[:].tolist() == expected, layout


def prose(seed, words):
    return " ".join(map(str, np.random.default_rng(seed).integers(0, 10**6, words)))


@pytest.mark.parametrize(
    ("validation", "says"),
    [
        ([prose(3, 9), *(prose(seed, 30) for seed in range(100, 150))], "Left out: 1 document that"),
        ([prose(0, 900)[1000:3000], prose(7, 900)], "% of the text of the validation, too"),
        ([prose(seed, 30) for seed in range(100, 150)], ""),
    ],
    ids=["a document", "an excerpt", "nothing"],
)
def test_validation_text_that_is_trained_on_is_reported(tmp_path, capfd, monkeypatch, validation, says):
    monkeypatch.setattr(overlap, "_CHUNK_TOKENS", 8192)
    trained = write(tmp_path / "a.jsonl.zst", zst([prose(0, 900), prose(1, 900), prose(3, 9), prose(4, 200)]))
    held = write(tmp_path / "b.jsonl.zst", zst(validation))
    assert main(["data", f"data.source={trained}", f"data.validation={held}", "train.seq_len=64"]) == 0
    printed = capfd.readouterr().out
    assert says in printed and ("of the validation, too" in printed) == ("%" in says)


def test_a_search_of_only_a_part_says_so(tmp_path, capfd, monkeypatch):
    monkeypatch.setattr(overlap, "_CHUNK_TOKENS", 500)
    monkeypatch.setattr(overlap, "LOCAL_TOKENS", 1000)
    trained = write(tmp_path / "a.txt", "a" * 9999)
    held = write(tmp_path / "b.txt", prose(1, 90))
    assert main(["data", f"data.source={trained}", f"data.validation={held}", "train.seq_len=64"]) == 0
    assert "No document of the validation is in the 10 % of the training data" in capfd.readouterr().out


@pytest.mark.connected
def test_a_part_carries_only_its_own_files_and_reads_them_from_the_listed_commit(monkeypatch):
    files = {f"data/{number:04}.jsonl": lines([f"Text {number}"]) for number in range(500)}
    with on_the_hub(files, monkeypatch):
        config = DataConfig("hf://datasets/lab/web")
        sent = pickle.dumps(divide(open_corpus(config), config, 100)[7])
        assert len(sent) < 2000
        files["data/0007.jsonl"] = lines(["Changed"])
        HfFileSystem.clear_instance_cache()
        part = pickle.loads(sent)
        assert list(part.open(config, Notes())) == [b"Text 7"]
        assert not part.listing.file_system.dircache
        assert part.listing.open("datasets/lab/web/data/0007.jsonl").blocksize == 64 << 20


@pytest.mark.connected
def test_a_source_on_the_web_is_read_through_the_proxy(monkeypatch):
    with hub({"a.txt": b"Roses"}) as proxy:
        monkeypatch.setenv("http_proxy", proxy)
        for name in ("no_proxy", "NO_PROXY"):
            monkeypatch.delenv(name, raising=False)
        assert list(open_corpus(DataConfig("http://127.0.0.1:1/datasets/lab/web/resolve/main/a.txt"))) == [b"Roses"]
