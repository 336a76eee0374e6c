"""`tessera tokenize` on a Ray cluster."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from orchestrator.data.config import DataConfig
from orchestrator.data.stored.shard_writer import write_shards
from tests.orchestrator.data.stored.corpora import TEXTS, files
from tests.system.conftest import HANGS_S, ROOT, Cluster

pytestmark = pytest.mark.system
SMALL_SHARDS = """
import functools, sys
from orchestrator.cli import main, tokenize
tokenize.write_shards = functools.partial(tokenize.write_shards, shard_tokens=2048)
sys.exit(main.main(sys.argv[1:]))
"""


def test_tasks_name_a_bad_row_and_write_the_shards_of_one_process(cluster: Cluster, tmp_path: Path) -> None:
    source = tmp_path / "rows.jsonl"
    data = DataConfig(str(source), tokenizer="bpe", vocab_size=300, cache=str(tmp_path / "cache"))
    lines = "".join(json.dumps(row) + "\n" for row in TEXTS * 2)

    def tokenize(url: Path) -> subprocess.CompletedProcess[str]:
        settings = ["data.tokenizer=bpe", "data.vocab_size=300", f"data.cache={data.cache}"]
        command = [sys.executable, "-c", SMALL_SHARDS, "tokenize", str(source), str(url), *settings]
        variables = os.environ | {"RAY_ADDRESS": cluster.address}  # as `ray job submit` sets them
        variables["RAY_JOB_CONFIG_JSON_ENV_VAR"] = json.dumps({"metadata": {"job_submission_id": "tokenize"}})
        return subprocess.run(command, cwd=ROOT, env=variables, capture_output=True, text=True, timeout=HANGS_S)

    source.write_text(lines + '{"text": 1}\n')
    refused = tokenize(tmp_path / "refused")
    assert refused.returncode == 2 and "has no text in the field" in refused.stderr, refused.stderr
    assert "Traceback" not in refused.stderr

    source.write_text(lines)
    done = tokenize(tmp_path / "spread")
    assert done.returncode == 0 and "Running as tasks of a Ray cluster" in done.stdout, done.stdout + done.stderr
    write_shards(data, str(tmp_path / "alone"), shard_tokens=2048)
    assert files(str(tmp_path / "spread")) == files(str(tmp_path / "alone"))
