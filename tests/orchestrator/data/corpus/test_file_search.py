"""Which files a source names: odd names, folders, patterns, and what is no file."""

from __future__ import annotations

import os
import socket
from pathlib import Path

import fsspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from orchestrator.data.config import DataConfig
from orchestrator.data.corpus.corpus import identity, open_corpus
from orchestrator.data.corpus.file_search import find_files
from orchestrator.data.errors import DataError

ODD = ["a[1]", "a[b-c]", "a::b", "a?", "a*b", "~a", "hf:a", "a b", "ä", "{a,b}", "a%20b", "#a", "[!x]", "a\\b"]


def texts(source: str | Path) -> list[str]:
    """Return the documents of a source; each file of these tests contains its own name."""
    return [document.decode() for document in open_corpus(DataConfig(source=str(source)))]


def write(folder: Path, *names: str) -> None:
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(name)


@pytest.mark.parametrize("name", ODD)
def test_a_folder_with_an_odd_name_is_that_folder(tmp_path: Path, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    folder = tmp_path / name
    write(folder, "1.txt", "2.txt", "3.md", "below/4.txt")
    write(tmp_path / "a1", "other.txt")
    write(tmp_path / "ab", "other.txt")
    for source in ("*.txt", "[12].txt", "?.txt"):
        assert texts(folder / source) == ["1.txt", "2.txt"]
        assert texts(f"file://{folder}/{source}") == ["1.txt", "2.txt"]
    assert texts(folder / "1.txt") == ["1.txt"]
    assert texts(folder) == ["1.txt", "2.txt", "3.md", "below/4.txt"]
    monkeypatch.chdir(folder)
    assert texts("*.txt") == texts("./*.txt") == ["1.txt", "2.txt"]
    assert texts("**/*.txt") == ["1.txt", "2.txt", "below/4.txt"]
    assert texts("1.txt") == ["1.txt"]
    assert texts(".") == ["1.txt", "2.txt", "3.md", "below/4.txt"]


@pytest.mark.parametrize("name", ["a[1].txt", "a::b.txt", "a?.txt", "a b.txt", "[a].txt", "x:y.txt"])
def test_a_file_with_an_odd_name_is_that_file(tmp_path: Path, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    write(tmp_path, name, "a1.txt", "ab.txt", "a.txt")
    assert texts(tmp_path / name) == [name]
    monkeypatch.chdir(tmp_path)
    assert texts(name) == [name]


def test_a_file_named_like_a_pattern_does_not_hide_the_others(tmp_path: Path) -> None:
    write(tmp_path, "*.txt", "a.txt")
    assert texts(tmp_path / "*.txt") == ["*.txt", "a.txt"]


def test_patterns_match_as_in_a_shell(tmp_path: Path) -> None:
    write(tmp_path, "a.txt", "b/a.txt", "b/c/a.txt", "b/c/b.md", ".git/a.txt", "b/.a.txt")
    assert texts(tmp_path / "**" / "*.txt") == ["a.txt", "b/a.txt", "b/c/a.txt"]
    assert texts(tmp_path / "**") == texts(f"{tmp_path}/") == ["a.txt", "b/a.txt", "b/c/a.txt", "b/c/b.md"]
    assert texts(tmp_path / "b*" / "**") == ["b/a.txt", "b/c/a.txt", "b/c/b.md"]
    assert texts(tmp_path / "*" / "a.txt") == ["b/a.txt"]
    assert texts(tmp_path / "**" / "c" / "*") == ["b/c/a.txt", "b/c/b.md"]
    assert texts(tmp_path / "**" / "**" / "a.txt") == ["a.txt", "b/a.txt", "b/c/a.txt"]
    assert texts(tmp_path / "b" / ".*") == ["b/.a.txt"]


def test_an_empty_source_is_refused() -> None:
    with pytest.raises(DataError, match=r"data\.source is empty; name the data"):
        texts("")


def test_home_is_the_users(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write(tmp_path, "texts/a.txt")
    monkeypatch.setenv("HOME", str(tmp_path))
    assert texts("~/texts/*.txt") == texts("~/texts") == ["texts/a.txt"]


def test_links_to_files_are_read_and_loops_of_folders_end(tmp_path: Path) -> None:
    write(tmp_path, "blobs/1", "texts/a.txt")
    (tmp_path / "texts/b.txt").symlink_to("../blobs/1")
    (tmp_path / "texts/loop").symlink_to(".")
    assert texts(tmp_path / "texts") == texts(tmp_path / "texts/*.txt") == ["texts/a.txt", "blobs/1"]


def test_what_is_no_file_is_refused(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe")
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(tmp_path / "socket"))
        for source in (tmp_path / "pipe", tmp_path / "socket", "/dev/zero"):
            with pytest.raises(DataError) as caught:
                texts(source)
            assert str(caught.value).startswith(f"{source} is a device, pipe or socket, which cannot be read several")
        write(tmp_path, "a.txt")
        assert texts(tmp_path / "*") == ["a.txt"]


def test_a_broken_link_and_a_file_that_vanished_are_named(tmp_path: Path) -> None:
    write(tmp_path, "a.txt", "b.txt")
    corpus = open_corpus(DataConfig(source=str(tmp_path)))
    (tmp_path / "b.txt").unlink()
    with pytest.raises(DataError, match=r"b\.txt cannot be read \(FileNotFoundError"):
        list(corpus)
    (tmp_path / "b.txt").symlink_to("nowhere")
    with pytest.raises(DataError, match=r"cannot be read \(FileNotFoundError.*b\.txt"):
        texts(tmp_path / "*.txt")


def test_a_folder_that_cannot_be_listed_is_not_left_out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write(tmp_path, "a.txt", "secret/b.txt")
    scan = os.scandir

    def refuse(path: str) -> object:
        if path.endswith("secret/"):
            raise PermissionError(13, "Permission denied", path)
        return scan(path)

    monkeypatch.setattr(os, "scandir", refuse)  # root may read everything
    with pytest.raises(DataError, match=r"cannot be read \(PermissionError: .*secret"):
        texts(tmp_path)
    assert texts(tmp_path / "*.txt") == ["a.txt"]


def test_a_file_replaced_by_one_of_equal_size_and_time_is_another(tmp_path: Path) -> None:
    path = tmp_path / "a.txt"
    path.write_text("one")
    before, times = identity(open_corpus(DataConfig(source=str(path)))), path.stat()
    for replace in (lambda: path.write_text("two"), lambda: (tmp_path / "new").rename(path)):
        (tmp_path / "new").write_text("six")
        replace()
        os.utime(path, ns=(times.st_atime_ns, times.st_mtime_ns))
        after = identity(open_corpus(DataConfig(source=str(path))))
        assert after != before
        before = after


def test_remote_folders_and_odd_names_are_taken_literally() -> None:
    memory = fsspec.filesystem("memory")
    memory.store.clear()
    memory.pipe({f"/x[1]/{name}": name.encode() for name in ("a.txt", "b.txt", "c/d.txt", ".x/e.txt")})
    memory.pipe("/x1/e.txt", b"e.txt")
    assert texts("memory://x[1]/*.txt") == ["a.txt", "b.txt"]
    assert texts("memory://x[1]/a.txt") == ["a.txt"]
    assert texts("memory://x[1]/.x/*") == [".x/e.txt"]
    assert texts("memory://[xy]1/*.txt") == ["e.txt"]
    assert texts("memory://x[1]") == texts("memory://x[1]/**") == ["a.txt", "b.txt", "c/d.txt"]
    memory.store.clear()


NAMES = st.text(st.sampled_from("a*?[]!-~:. {"), min_size=1, max_size=6).filter(lambda name: name.strip("."))


@settings(deadline=None, max_examples=60)
@given(st.lists(NAMES, min_size=1, max_size=3), NAMES.filter(lambda name: "*" not in name))
def test_every_path_names_itself(tmp_path_factory: pytest.TempPathFactory, folders: list[str], name: str) -> None:
    path = tmp_path_factory.mktemp("odd").joinpath(*folders, name)
    path.parent.mkdir(parents=True)
    path.write_text("x")
    _, found = find_files(str(path))
    assert [file.path for file in found] == [str(path)]
