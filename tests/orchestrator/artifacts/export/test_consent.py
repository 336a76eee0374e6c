"""`tessera export` of a sealed checkpoint, and `tessera trustee`. Each person has a state folder."""

from __future__ import annotations

import re
import shlex
import shutil
import textwrap
from pathlib import Path
from unittest import mock

import pytest

from checkpoint.catalog import catalog, checkpoint_ids
from checkpoint.config import CheckpointConfig
from checkpoint.format.seal import SealTerms
from checkpoint.retention import clean_up_run
from checkpoint.storage.store import Store
from orchestrator.cli.main import main
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.trustees import actions as command
from orchestrator.trustees import asking
from orchestrator.trustees.stored_runs import StoredRuns
from tests.orchestrator.artifacts.export.runs import SMALL, base_model, train

pytestmark = pytest.mark.slow


@pytest.fixture
def tessera(capsys, monkeypatch, tmp_path):
    def call(who: str, *arguments: str) -> tuple[int, str]:
        with monkeypatch.context() as patch:
            patch.setenv("XDG_STATE_HOME", str(tmp_path / who))
            code = main(arguments)
        return code, " ".join(" ".join(capsys.readouterr()).split())

    return call


@pytest.fixture
def sealed(tessera, monkeypatch):
    """Returns a function that writes the same model plain and sealed. tests/integration has runs that name it."""
    monkeypatch.setattr(StoredRuns, "naming", lambda *_: True)
    keys = {who: tessera(who, "trustee", "key", who)[1].split()[0] for who in ("owner", "ada", "bo", "cy")}

    def write(*trustees: str, threshold: int, steps: int = 2) -> None:
        terms = SealTerms(keys["owner"], "t", "a-run", tuple(map(keys.get, trustees)), threshold, (0.2,) * 5, 0.5)
        train(*SMALL, url="sealed", seal=terms, steps=steps)
        if not Path("plain").exists():
            train(*SMALL, url="plain")
            assert tessera("owner", "export", "plain", "expected")[0] == 0

    return write


def files(folder: str) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in Path(folder).iterdir()}


def code_in(text: str) -> str:
    return re.search(r"equest,? ([0-9a-f]{20})", text)[1]


def test_two_trustees_consent_while_the_export_waits(tessera, sealed, monkeypatch):
    sealed("ada", "bo", "cy", threshold=2)
    code, said = tessera("owner", "generate", "sealed", "--prompt", "a")
    assert code == 2 and "is sealed and needs 2 of the trustees ada, bo, cy" in said
    request = code_in(tessera("owner", "export", "sealed", "model", "--wait", "1e-9")[1])
    assert "asks for the whole model" in tessera("ada", "trustee", "run", "ada", "sealed", "--once")[1]
    code, said = tessera("ada", "trustee", "approve", "ada", "sealed")
    assert code == 1 and request in said and "step 2, t0000-c0000000002" in said and ", the run's owner" in said
    assert tessera("ada", "trustee", "approve", "ada", "sealed", "--request", request)[0] == 0
    code, said = tessera("owner", "export", "sealed", "model", "--wait", "1e-9")
    assert code == 2 and "1 of the 2 needed trustees have given their key shares; no answer from bo, cy" in said
    advised = shlex.split(said.partition("consents with `tessera ")[2].partition("`")[0])
    assert advised[:3] == ["trustee", "approve", "bo"] and request in tessera("bo", *advised)[1]
    assert not Path("model").exists()
    monkeypatch.setattr(
        asking.time, "sleep", lambda _: tessera("cy", "trustee", "approve", "cy", "sealed", "--request", request)
    )
    assert tessera("owner", "export", "sealed", "model")[0] == 0
    assert files("model") == files("expected")


def test_approvals_by_files_are_for_one_request_checkpoint_and_recipient(tessera, sealed):
    sealed("ada", "bo", "cy", threshold=2)
    request = code_in(tessera("owner", "export", "sealed", "model", "--request", "asked")[1])
    Path("sealed").rename("away")  # trustees need no store
    for who in ("ada", "bo"):
        assert tessera(who, "trustee", "approve", who, "asked", "--request", request, "--out", f"{who}.yes")[0] == 0
    assert "is no trustee's" in tessera("owner", "trustee", "approve", "owner", "asked", "--request", request)[1]
    Path("away").rename("sealed")
    both = ["--approval", "ada.yes", "bo.yes"]
    tessera("thief", "export", "sealed", "stolen", "--request", "other")
    assert "NOT the run's owner" in tessera("ada", "trustee", "approve", "ada", "other")[1]
    assert "not open on this machine" in tessera("thief", "export", "sealed", "stolen", *both)[1]
    sealed("ada", "bo", "cy", threshold=2, steps=3)
    assert "does not approve this export" in tessera("owner", "export", "sealed", "model", "--commit", "3", *both)[1]
    assert "1 of the 2 needed" in tessera("owner", "export", "sealed", "model", *both[:2])[1]
    mailed = "\r\n".join(["Grüße!", "```", *textwrap.wrap(Path("bo.yes").read_text(), 72), "```"])
    Path("bo.yes").write_text(mailed, "utf-16")
    assert tessera("owner", "export", "sealed", "model", *both)[0] == 0
    assert files("model") == files("expected"), "of the checkpoint that was approved, not of the newest"
    assert tessera("owner", "export", "sealed", "again", *both)[0] == 2


def test_a_trustee_hears_which_stages_she_keeps(tessera, sealed, monkeypatch):
    sealed("ada", "bo", threshold=2)
    request = code_in(tessera("owner", "export", "sealed", "model", "--request", "asked")[1])
    monkeypatch.setattr(command, "kept_stores", lambda run_id: [Path("sealed")])
    approve = "ada", "trustee", "approve", "ada", "asked", "--request", request
    first, *others = sorted(Path("sealed").glob("t*2/stage-*"))
    for stage in others:
        shutil.rmtree(stage)
    assert "You keep stage 0. If the recipient lacks" in tessera(*approve)[1]
    shutil.rmtree(first)
    code, said = tessera(*approve)
    assert code == 0 and "send the folder" not in said


def test_a_trustee_who_keeps_only_one_replicas_part_of_a_stage_is_told_to_send_it(tessera, sealed, monkeypatch):
    sealed("ada", "bo", threshold=2)
    request = code_in(tessera("owner", "export", "sealed", "model", "--request", "asked")[1])
    monkeypatch.setattr(command, "kept_stores", lambda run_id: [Path("sealed")])
    for path in Path("sealed").glob("t*2/stage-0001/p0001-*.distcp"):
        path.unlink()
    said = tessera("ada", "trustee", "approve", "ada", "asked", "--request", request)[1]
    assert "You keep stage 0, and a part of stage 1. If the recipient lacks any of that" in said


def test_a_request_shows_the_first_host_of_a_club_by_her_name(tessera, sealed, monkeypatch):
    sealed("owner", "ada", "bo", threshold=2)
    tessera("bo", "export", "sealed", "model", "--request", "asked")
    approve = "ada", "trustee", "approve", "ada", "asked"
    monkeypatch.setattr("orchestrator.club.operate.hooks.has_joined", lambda: True)
    for who, shown in (("owner", "north"), ("cy", "owner")):  # cy hosts another club
        charter = mock.Mock(owner=tessera(who, "trustee", "key", who)[1].split()[0], host="north")
        monkeypatch.setattr(ClubFolder, "all", mock.Mock(return_value=[mock.Mock(**{"notice.charters": [charter]})]))
        assert f"2 of the trustees {shown}, ada, bo" in tessera(*approve)[1]


def test_an_owner_who_is_the_only_trustee_exports_at_once(tessera, sealed):
    sealed("owner", threshold=1)
    assert tessera("owner", "export", "sealed", "model")[0] == 0
    assert files("model") == files("expected")
    assert "needs the trustee owner" in tessera("ada", "generate", "sealed", "--prompt", "a")[1]


def test_one_consent_covers_the_merged_model_and_the_adapter(tessera, sealed):
    owner, ada = (tessera(who, "trustee", "key", who)[1].split()[0] for who in ("owner", "ada"))
    terms = SealTerms(owner, "t", "a-run", (ada,), 1, (0.25,) * 4, 0.5)
    train(f"model.pretrained={base_model('llama 3')}", "model.lora_rank=2", url="sealed", seal=terms)
    export = "owner", "export", "--wait", "1e-9", "sealed"
    request = code_in(tessera(*export, "model")[1])
    assert tessera("ada", "trustee", "approve", "ada", "sealed", "--request", request)[0] == 0
    code, said = tessera(*export, "model")
    assert code == 0 and "covers the adapter" in said
    assert tessera(*export, "adapter", "--adapter")[0] == 0
    assert "adapter_model.safetensors" in files("adapter")
    assert tessera(*export, "again")[0] == 2, "then the approval opens nothing any more"


@pytest.mark.parametrize("how", [("--wait", "1e-9"), ("--request", "export.request")], ids=["store", "files"])
@pytest.mark.parametrize("is_withdrawn", [False, True], ids=["exported", "withdrawn"])
def test_retention_spares_a_checkpoint_for_as_long_as_its_export_awaits_consent(tessera, sealed, how, is_withdrawn):
    def commits_after_retention():
        store = Store.open("sealed")
        run = catalog(store)[0].manifest.run
        clean_up_run(store, CheckpointConfig(keep_last=1), run, 0.0, ())
        return [id.commit for id in checkpoint_ids(store)]

    sealed("ada", threshold=1)
    request = code_in(tessera("owner", "export", "sealed", "model", *how)[1])
    sealed("ada", threshold=1, steps=3)
    assert commits_after_retention() == [3, 2]
    if is_withdrawn:
        assert tessera("owner", "export", "sealed", "--withdraw")[0] == 0
    else:
        assert tessera("ada", "trustee", "approve", "ada", "sealed", "--request", request)[0] == 0
        assert commits_after_retention() == [3, 2]
        assert tessera("owner", "export", "sealed", "model", "--commit", "2")[0] == 0
    assert commits_after_retention() == [3]
