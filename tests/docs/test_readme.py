"""The README's files work as they are typed, and the manual stays short."""

import runpy

import pytest

from tessera import registry
from tests.docs.pages import ROOT, blocks

README = ROOT / "README.md"


def words(page):
    return len(page.read_text().split())


def test_the_readme_and_the_manual_are_short():
    """Make room by leaving things out, and not by packing sentences."""
    assert words(README) <= 1_400
    assert words(README) + sum(words(page) for page in (ROOT / "docs").rglob("*.md")) <= 48_000


def test_the_manual_gives_conditions_instead_of_usually():
    pages = [README, *(ROOT / "docs").rglob("*.md")]
    assert sum(page.read_text().lower().count("usually") for page in pages) <= 20


@pytest.fixture
def run_file(tmp_path, monkeypatch):
    """Saves the block that begins with a file's name in a clone, runs it, and returns what it defines."""
    monkeypatch.setattr(registry, "_parts", {})
    (tmp_path / "cluster_configs").symlink_to(ROOT / "cluster_configs")
    monkeypatch.chdir(tmp_path)

    def run(name):
        (text,) = (block.text for block in blocks(README) if block.text.startswith(f"# {name}\n"))
        (tmp_path / name).write_text(text)
        return runpy.run_path(name, run_name="__main__")

    return run


@pytest.mark.slow
def test_its_test_of_a_kill_passes(run_file):
    run_file("test_kill.py")["test_a_kill_changes_no_loss"]()


@pytest.mark.slow
def test_its_codec_trains(run_file):
    losses = run_file("my_codec.py")["result"].losses
    assert losses[-1] < losses[0] - 0.1
