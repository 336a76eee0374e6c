"""A host's own settings can be in a second file."""

from __future__ import annotations

from orchestrator.cli.parser import parse_arguments
from orchestrator.config.loading import load


def test_a_later_file_overrides_only_what_it_names(tmp_path):
    (first := tmp_path / "a.yaml").write_text("train: {steps: 7, seq_len: 32}\ncheckpoint: {interval: 3}")
    (second := tmp_path / "b.yaml").write_text("train: {steps: 9}")
    config = load(parse_arguments(["host", "--config", str(first), "--config", str(second)]).config)
    assert (config.train.steps, config.train.seq_len, config.checkpoint.interval) == (9, 32, 3)
