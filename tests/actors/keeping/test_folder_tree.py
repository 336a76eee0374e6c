"""A folder's files are known after each scan, and those in its quiet parts after a bounded number of scans."""

import os
import random
import shutil
from types import SimpleNamespace

import pytest

from actors.keeping.folder_tree import BUSY_SCANS, QUIET_AT_ONCE, FolderTree


def is_quiet(folder):
    return folder.startswith("texts/") and folder.count("/") == 2


def write(root, path):
    (root / path).parent.mkdir(parents=True, exist_ok=True)
    (root / path).touch()


def walked(root):
    return {str(path.relative_to(root)) for path in root.rglob("*") if path.is_file()}


def settled(root, bundles):
    for number in range(bundles):
        write(root, f"texts/{number}/piece")
    tree = FolderTree(root, is_quiet)
    tree.scan()
    assert tree.paths == walked(root)
    return tree


@pytest.mark.parametrize("seed", range(3))
def test_each_scan_of_a_young_club_finds_what_a_walk_does(tmp_path, seed):
    rng = random.Random(seed)
    tree = settled(tmp_path, 0)
    for _ in range(100):
        path = f"{rng.choice(['texts', 'log'])}/{rng.randrange(3)}/{rng.choice(['', 'below/'])}{rng.randrange(3)}"
        before = set(tree.paths), tree.changes
        if rng.random() < 0.3:
            shutil.rmtree(tmp_path.joinpath(*path.split("/")[: rng.randint(1, 2)]), ignore_errors=True)
        else:
            write(tmp_path, path)
        tree.scan()
        assert tree.paths == walked(tmp_path)
        assert (tree.changes == before[1]) == (tree.paths == before[0])


def test_an_old_club_lists_few_folders_and_misses_nothing(tmp_path, monkeypatch):
    tree = settled(tmp_path, 10 * QUIET_AT_ONCE)
    listed = []
    stat = os.stat
    monkeypatch.setattr(os, "stat", lambda path, **options: listed.append(path) or stat(path, **options))
    tree.scan()
    assert len(listed) == 2 + QUIET_AT_ONCE

    for path in ("log/entry", "texts/new/piece", "texts/new/second", "texts/99/expected"):
        tree.expect(path)
        write(tmp_path, path)
        tree.scan()
        assert path in tree.paths
    write(tmp_path, "texts/0/unexpected")
    for _ in range(11):
        tree.scan()
    assert tree.paths == walked(tmp_path)

    for _ in range(BUSY_SCANS + 1):
        listed.clear()
        tree.scan()
    assert len(listed) == 3 + QUIET_AT_ONCE


def test_a_change_within_the_tick_of_a_coarse_file_system_is_seen(tmp_path, monkeypatch):
    now = 0.0
    monkeypatch.setattr("actors.keeping.folder_tree.time", SimpleNamespace(monotonic=lambda: now))
    os.utime(tmp_path, (1, 1))
    tree = settled(tmp_path, 0)
    for name, modified in (("same-tick", 1), ("later", 3)):
        write(tmp_path, name)
        os.utime(tmp_path, (1, modified))
        now += 10.0
        tree.scan()
        assert name in tree.paths
