"""A download's other splits and side files stay out, and similar files of a person's own are read."""

from __future__ import annotations

import gzip

import pytest

from orchestrator.data.errors import DataError
from tests.orchestrator.data.corpus.published import gz, lines, zst
from tests.orchestrator.data.corpus.reading import read, write

DOUBT = "although named like a test or validation split"


def folder_of(folder, names, more=None):
    """Each of `names` has its name as its one document."""
    for name in names:
        rows = zst if name.endswith(".zst") else gz if name.endswith(".gz") else lines
        text = gzip.compress(name.encode()) if name.endswith(".gz") else name
        write(folder / name, rows([name]) if ".json" in name else text)
    for name, content in (more or {}).items():
        write(folder / name, content)
    return folder


@pytest.mark.parametrize(
    ("taken", "left"),
    [
        (["arxiv.jsonl.zst", "github.jsonl.zst"], ["test/arxiv.jsonl.zst", "validation/arxiv.jsonl.zst"]),
        (["notes.txt", "pile.jsonl.zst"], ["test.jsonl.zst", "val.jsonl.zst"]),
        (["00.jsonl.zst"], ["pile_test.jsonl.zst", "pile_val.jsonl.zst"]),
        (["web.jsonl"], ["dev_web.jsonl", "test_web.jsonl"]),
        (["trainset.jsonl"], ["testset.jsonl", "valset.jsonl"]),
        (["trainset.txt"], ["testset.txt"]),
    ],
)
def test_held_out_splits_are_left_out_without_a_train_split_beside_them(tmp_path, taken, left):
    texts, said = read(folder_of(tmp_path, taken + left))
    assert texts == taken and f"Left out: {', '.join(left)} (test or validation split)" in said and DOUBT not in said


def test_a_folder_of_held_out_splits_is_only_for_validation(tmp_path):
    names = ["test/chunk1/example_holdout_0.jsonl.zst", "validation/chunk1/example_holdout_0.jsonl.zst"]
    with pytest.raises(DataError, match=r"has only what is left out: .*test or validation split"):
        read(folder_of(tmp_path, names))
    assert read(tmp_path, validation=str(tmp_path))[0] == names
    assert read(tmp_path / "validation")[0] == names[1:]


@pytest.mark.parametrize(
    "names",
    [
        ["chats.jsonl", "test.jsonl"],
        ["blood_test.jsonl", "web_dev.jsonl"],
        ["dev/cases.jsonl", "src/a.py", "test/cases.jsonl"],
        ["config/dev.json", "config/test.json", "src/a.py"],
        ["eval/a.jsonl.gz", "eval/run.py", "test/a.jsonl.gz", "test/test_a.py"],
    ],
)
def test_rows_with_a_held_out_name_that_proves_nothing_are_read_and_pointed_out(tmp_path, names):
    texts, said = read(folder_of(tmp_path, names))
    assert texts == names and DOUBT in said


def card(*configs):
    entries = [
        f"- config_name: {name}\n  data_files:\n"
        + "".join(f"  - split: {split}\n    path: {name}/{letter}*\n" for split, letter in splits.items())
        for name, splits in configs
    ]
    return {"README.md": f"---\nconfigs:\n{''.join(entries)}---\n"}


@pytest.mark.parametrize(
    ("splits", "taken", "left"),
    [
        ({"train": "x", "test": "y"}, ["a/x.jsonl", "mine.jsonl"], ["a/y.jsonl"]),
        ({"train": "x", "unsupervised": "y"}, ["a/x.jsonl", "b/x.jsonl"], ["a/y.jsonl", "b/y.jsonl"]),
        ({"train_sft": "x", "test_sft": "y"}, ["a/x.jsonl"], ["a/y.jsonl"]),
        ({"german": "x", "french": "y"}, ["a/x.jsonl", "a/y.jsonl"], []),
    ],
)
def test_a_card_without_a_default_still_says_which_files_are_of_other_splits(tmp_path, splits, taken, left):
    texts, said = read(folder_of(tmp_path, taken + left, card(("a", splits), ("b", splits))))
    assert texts == taken and all(name in said.partition("Left out")[2] for name in left)


@pytest.mark.parametrize("shard", ["a-0000.json.gz", "train-00.txt.gz"])
@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("README.md", "# A corpus"),
        ("urls.txt", "https://a.example/{}\n"),
        ("aria.txt", "https://a.example/{0}\n  out={0}\n"),
        ("SHA256SUMS", "0" * 64 + "  {}\n"),
        ("hashes.txt", "SHA256 ({}) = " + "0" * 64),
        ("a-0000.json.gz.etag", '"abc-12"'),
        ("files.txt", "12345 {}\n"),
        ("bucket.txt", "2024-01-01 10:00:00  1.2 GiB {}\n"),
        ("ls.txt", "total 12\n-rw-r--r-- 1 ann lab 12K Mar  3 10:00 {}\n"),
        ("LICENSE-CC-BY-4.0", "You are free to share."),
        ("logs/task_00000.log", "INFO start"),
        ("scripts/get.py", "import os"),
    ],
    ids=lambda value: value[:12],
)
def test_a_side_file_is_left_out_and_named(tmp_path, shard, name, content):
    texts, said = read(folder_of(tmp_path, [shard], {name: content.format(shard)}))
    assert texts == [shard] and f"Left out: {name} (" in said


def test_any_number_of_lists_is_left_out_or_refused(tmp_path):
    lists = {f"urls/{number}.txt": "https://a.example/a-0000.json.gz\n" for number in range(201)}
    with pytest.raises(DataError, match="only lists of their addresses"):
        read(folder_of(tmp_path, [], lists))
    texts, said = read(folder_of(tmp_path, ["a-0000.json.gz"]))
    assert texts == ["a-0000.json.gz"] and "and 198 more (about the dataset)" in said


@pytest.mark.parametrize(
    "names",
    [
        ["README.md", "dev/notes.md", "src/a.py", "test/test_a.py"],
        ["README.md", "a.py", "words.txt.gz"],
        ["README.md", "diary-2020.txt.gz", "poem.txt"],
        ["a-0000.json.gz", "scripts/get.py", "src/a.py"],
        ["logs/2024-01.json.gz", "logs/app.log"],
        ["a-0000.json.gz", "license-plates-of-ohio.txt"],
    ],
)
def test_a_folder_of_code_notes_or_logs_stays_whole(tmp_path, names):
    texts, said = read(folder_of(tmp_path, names))
    assert texts == names and "Left out" not in said
