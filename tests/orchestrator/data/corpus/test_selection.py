"""What lies in a folder beside the corpus is left out, and named."""

from __future__ import annotations

import fsspec
import pytest

from orchestrator.data.config import DataConfig
from orchestrator.data.corpus.corpus import identity, open_corpus
from orchestrator.data.errors import DataError
from orchestrator.data.notes import Notes, Topic

OWN = {
    "outputs/run/metrics.jsonl": '{"step": 1}',
    "elsewhere/run/metrics.jsonl": '{"step": 1}',
    "elsewhere/run/report.html": "<html>",
    "elsewhere/starting/libraries.log": "Ray",
    "ck/t0000-c0000000003/manifest.json": "{}",
    "ck/runs/calm-fox.json": '{"process_table": "x"}',
    "ck/tokenizer.json": "{}",
    f"ck/held-out-{'a' * 32}.json": "[]",
    f"cache/{'a' * 32}.tokens": "ids",
    "invitation/roster.json": "{}",
    "invitation/owner/owner.key": "secret",
    "exported/model.safetensors": "weights",
    "exported/README.md": "card",
    "wandb/debug.log": "x",
    "run.yaml": "train:\n  steps: 3\n",
    "train.log": "Live page\nTraining data: 1 document, 3 kB",
}
LITTER = [
    *("a.txt:Zone.Identifier", "a.txt\uf03aZone.Identifier", "Thumbs.db", "desktop.ini", "~$a.docx", "a.txt~"),
    *("__MACOSX/a.txt", "$RECYCLE.BIN/a.txt", "logo.png", "env/pyvenv.cfg"),
]


def write(folder, files):
    """Files that are given by name have that name as their one document."""
    if not isinstance(files, dict):
        files = {name: f'{{"text": "{name}"}}' if name.endswith(".jsonl") else name for name in files}
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(content)


def read(source):
    notes = Notes()
    return [text.decode() for text in open_corpus(DataConfig(source=str(source)), notes)], notes


def test_what_a_run_writes_changes_neither_the_corpus_nor_its_key(tmp_path):
    write(tmp_path, ["a.txt", "outputs/mine.txt", "notes.yaml"])
    before = identity(open_corpus(DataConfig(source=str(tmp_path))))
    write(tmp_path, OWN)
    assert identity(open_corpus(DataConfig(source=str(tmp_path)))) == before
    write(tmp_path, {"for Ann.txt": "tessera1-" + "A" * 200})
    assert read(tmp_path)[0] == ["a.txt", "notes.yaml", "outputs/mine.txt"]


def test_litter_is_left_out_unless_it_is_named(tmp_path):
    write(tmp_path, LITTER)
    with pytest.raises(DataError, match=r"has only what is left out: .*logo\.png \(no text\)"):
        read(tmp_path)
    write(tmp_path, ["a.txt", ".DS_Store", ".git/HEAD"])
    texts, notes = read(tmp_path)
    assert texts == ["a.txt"] and notes.total(Topic.LEFT) == len(LITTER) + 2
    assert read(tmp_path / "a.txt~")[0] == ["a.txt~"]


@pytest.mark.parametrize(
    ("taken", "left"),
    [
        (["data/train.jsonl"], ["README.md", "LICENSE", "load.py", "data/test.jsonl", "dataset_infos.json"]),
        (["train-00000-of-00002.jsonl", "train-00001-of-00002.jsonl"], ["validation-00000-of-00001.jsonl"]),
        (["Stories-train.txt"], ["Stories-valid.txt", "README.md"]),
        (["wiki.train.raw"], ["wiki.test.raw"]),
        (["train/a.txt", "train/test.txt"], ["test/b.txt"]),
        (["rows.jsonl"], ["README.md"]),
        (["README.md", "test of time.txt", "tests/test_a.py", "train travel.txt", "train.py"], []),
        (["test.jsonl"], []),
    ],
)
def test_a_datasets_card_and_other_splits_are_left_out(tmp_path, taken, left):
    write(tmp_path, taken + left)
    memory = fsspec.filesystem("memory")
    memory.put(f"{tmp_path}/", "/clone/", recursive=True)
    try:
        for source in (tmp_path, "memory://clone"):
            texts, notes = read(source)
            assert texts == taken and notes.total(Topic.LEFT) == len(left)
    finally:
        memory.rm("/clone", recursive=True)


def test_a_card_beside_plain_texts_is_known_by_its_header(tmp_path):
    write(tmp_path, {"README.md": "---\nlicense: mit\n---\n# Poems", "poems.txt": "Roses"})
    assert read(tmp_path)[0] == ["Roses"]


def test_links_to_folders_are_followed_and_each_folder_is_read_once(tmp_path):
    write(tmp_path, ["t/a.txt", "t/z/c.txt", "far/b.txt", "beside.txt"])
    links = {"t/more": "../far", "t/more2": "../far", "t/alias": "z", "t/up": "..", "far/back": "../t", "t/me": "me"}
    for link, target in links.items():
        (tmp_path / link).symlink_to(target)
    for source in ("t", "t/**/*.txt"):
        assert read(tmp_path / source)[0] == ["t/a.txt", "far/b.txt", "t/z/c.txt"]
