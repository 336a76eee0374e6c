"""The figures of the part that replaces a node again and again."""

from __future__ import annotations

from benchmarks.nodes.figures import figures_of
from benchmarks.nodes.leaks import Usage, growth
from benchmarks.nodes.timeline import Timeline


def test_the_process_that_has_grown_most_gives_each_figure(tmp_path):
    before = {"driver": Usage(200.0, 40, 10), "shard": Usage(500.0, 20, 10)}
    after = {"driver": Usage(250.0, 40, 10), "shard": Usage(500.0, 30, 10)}
    Timeline([], figures=growth(before, after)).save(tmp_path / "replacements.json")
    figures = figures_of({"replacements": Timeline.load(tmp_path / "replacements.json")})
    assert (figures["memory_growth"], figures["open_files_growth"]) == (1.25, 1.5)
    assert figures["shard_memory_growth"] == 1.0
