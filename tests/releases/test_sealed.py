"""A sealed checkpoint of format 3 still opens, with the keys, proofs and requests of its time."""

from __future__ import annotations

import hashlib
import re
from pathlib import Path

import pytest

from checkpoint.catalog import newest_good
from checkpoint.storage.store import Store
from orchestrator.cli.main import main
from orchestrator.trustees.consent import ExportRequest
from orchestrator.trustees.key_folder import KeyFolder
from tests.releases.conftest import only

WEIGHTS = "79b3784a78d1437b8290baf6fb77580ea5b862fbeddec00e2adcc4e0d5444680"
"""SHA-256 of the exported model.safetensors."""


@pytest.mark.slow
@only("sealed")
def test_it_is_verified_without_a_key_and_exported_by_consent(release: Path, capsys) -> None:
    assert main(["checkpoints", "store", "--verify"]) == 0
    assert main(["export", "store", "model", "--wait", "1e-9"]) == 2
    code = re.search(r"your request, (\w+)", capsys.readouterr().out)[1]
    assert [main(["trustee", "approve", f"keys/{name}", "store", "--request", code]) for name in ("ada", "bo")] == [
        0,
        0,
    ]
    assert main(["export", "store", "model"]) == 0
    assert hashlib.sha256(Path("model/model.safetensors").read_bytes()).hexdigest() == WEIGHTS
    assert ExportRequest.read(Path("export.request")).is_proven
    with KeyFolder.load("keys/ada").given(newest_good(Store.open("store"))[0].seal) as given:
        assert sorted(one.spans for one in given.entries) == [((0, 3),), ((0, 3),), ((3, 6),)]


@only("sealed")
def test_it_counts_as_damaged_with_a_changed_proof_or_without_its_views(release: Path, capsys) -> None:
    proof = next(release.glob("store/t0001*/proof-*"))
    proof.write_bytes((content := proof.read_bytes()).replace(b"0", b"1", 1))
    assert main(["checkpoints", "store", "--verify"]) == 1
    proof.write_bytes(content)
    next(release.glob("store/trust/runs/*/view-0000000003-*")).unlink()
    assert main(["export", "store", "model"]) == 2
    assert "named by no decision of its run" in capsys.readouterr().err
