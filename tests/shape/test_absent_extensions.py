"""What the core does when nothing fills its hooks. `tests/system/test_core_alone.py` really removes the folders."""

import asyncio
import io
import subprocess
import sys
from dataclasses import replace

import pytest

from actors.transport.relays import Relays
from actors.transport.security.identity import Owner
from checkpoint.format.names import CheckpointId
from checkpoint.format.seal import SealTerms
from checkpoint.sealing.format.keys import PrivateKey
from checkpoint.storage.store import Store
from orchestrator.artifacts.seals.sealed_run import with_trustees
from orchestrator.config.loading import load
from orchestrator.config.run_config import RunConfig
from orchestrator.data.formats.formats import read_file
from orchestrator.run.features.extension import check_extensions
from orchestrator.run.participants.founding import genesis_of
from orchestrator.run.participants.report import ReportOpener
from orchestrator.telemetry.optional_trackers import check_trackers
from orchestrator.telemetry.records.run_records import LEDGER, records_class
from sharding.config import OptimizerConfig
from sharding.extensions import MissingExtensionError
from sharding.pretrained.model_settings import new_model_settings
from tessera.own_parts import with_optimizers
from tessera.runs import check_command
from tests.actors.transport.helpers import chat, close, pair
from tests.checkpoint.support.small_checkpoint import assert_restores, save
from tests.shape.extensions import is_within
from tests.shape.modules import ROOT

PLAIN_TRAINING = f"""
import pathlib, sys
sys.path.insert(0, {str(ROOT)!r})
import tessera
pathlib.Path("text.txt").write_text("".join(f"{{number}} is a number.\\n" for number in range(900)))
tessera.testing.simulate({{
    "model": {{"hidden_size": 16, "num_layers": 2, "num_heads": 2, "num_kv_heads": 1, "intermediate_size": 16}},
    "layout": {{"stages": 2, "replicas": 1}},
    "train": {{"steps": 2, "seq_len": 8, "num_microbatches": 2, "microbatch_size": 1}},
    "data": {{"source": "text.txt", "tokenizer": "bytes", "cache": "cache"}},
    "checkpoint": {{"url": "store"}},
}})
print(*sys.modules)
"""
UNUSED_BY_A_PLAIN_TRAINING = (
    "actors.lies",
    "actors.rounding",
    "actors.sealing",
    "actors.steps.local_steps",
    "checkpoint.sealing",
    "orchestrator.audit",
    "orchestrator.conversations",
    "orchestrator.lessons",
    "orchestrator.preference_pairs",
    "orchestrator.readers",
    "orchestrator.slurm",
    "orchestrator.tickets",
    "orchestrator.trackers",
    "orchestrator.trustees",
    "sharding.compression",
    "sharding.local_steps",
    "sharding.custom_optimizer",
    "sharding.generic",
    "sharding.inspection",
)


@pytest.fixture
def no_extensions(monkeypatch):
    return lambda: monkeypatch.setattr("sharding.extensions._modules", lambda package, module: ())


@pytest.mark.connected
def test_peers_that_can_dial_each_other_need_no_relays(tmp_path, no_extensions):
    async def run():
        first, second = await pair(tmp_path)
        assert type(first.transport.relayed) is Relays
        await chat(first, second, "directly")
        await close(first, second)

    no_extensions()
    asyncio.run(run())


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("book.pdf", b"%PDF-1.7\n"),
        ("_chat.txt", b"[01.02.26, 10:00:07] Mira: Hello\n"),
        ("chats.jsonl", b'{"chat_messages": [{"sender": "human", "text": "Hello"}]}\n'),
        ("turns.jsonl", b'{"messages": [{"role": "user", "content": "Hello"}]}\n'),
        ("answers.csv", b"prompt,completion\nHello,Hi\n"),
    ],
)
def test_a_file_whose_reader_is_absent_is_not_learned_as_text(name, content, no_extensions):
    no_extensions()
    with pytest.raises(MissingExtensionError, match=f"{name}.* needs an extension"):
        list(read_file(io.BytesIO(content), "text", name))


@pytest.mark.parametrize("setting", ["telemetry.tensorboard", "telemetry.mlflow"])
def test_an_optional_tracker_is_refused_and_wandb_is_not(setting, tmp_path, no_extensions):
    plain = load(None, ["telemetry.wandb=offline"])
    tracked = load(None, [f"{setting}={tmp_path}"])
    no_extensions()
    check_trackers(plain.telemetry)
    with pytest.raises(MissingExtensionError, match=f"{setting} needs an extension"):
        check_trackers(tracked.telemetry)


def test_a_slurm_job_is_refused_and_a_ray_job_is_not(no_extensions):
    on_ray = load(None, ["ray.address=auto"])
    on_slurm = load(None, ["ray.address=slurm"])
    no_extensions()
    check_command("train", on_ray)
    with pytest.raises(MissingExtensionError, match=r"ray\.address=slurm needs an extension"):
        check_command("train", on_slurm)


def test_a_run_with_trustees_is_refused_and_a_plain_one_is_not(tmp_path, no_extensions):
    plain = load(None, [f"checkpoint.url={tmp_path}"])
    sealed = load(None, [f"checkpoint.url={tmp_path}", "checkpoint.trustees=[owner]"])
    no_extensions()
    assert not with_trustees(plain, None).checkpoint.is_sealed
    with pytest.raises(MissingExtensionError, match=r"checkpoint\.trustees needs an extension"):
        with_trustees(sealed, None)


@pytest.mark.parametrize("setting", ["averaging.bits", "averaging.interval"])
def test_rounded_averages_and_local_steps_are_refused_and_exact_steps_are_not(setting, no_extensions):
    exact = load(None, [])
    thinned = load(None, [f"{setting}=8"])
    no_extensions()
    check_extensions(exact)
    with pytest.raises(MissingExtensionError, match=f"{setting}.* needs an extension"):
        check_extensions(thinned)


def test_a_sealed_part_is_never_written_plain(tmp_path, no_extensions):
    key = str(PrivateKey("owner").public)
    terms = SealTerms(key, "a-run", "a-run", (key,), 1, (0.1, 0.4, 0.4, 0.1), 0.5)
    store = Store.open(str(tmp_path))
    no_extensions()
    with pytest.raises(MissingExtensionError, match="sealed checkpoint needs an extension"):
        save(store, CheckpointId(0, 5), seal=terms)
    assert not list(tmp_path.rglob("*.distcp"))
    assert_restores(store, save(store, CheckpointId(0, 6)))


def test_a_report_without_a_ledger_keeps_the_genesis_for_the_next_driver(tmp_path, no_extensions):
    config = load(None, ["run_id=first"])
    genesis = genesis_of(config, (), Owner.load_or_create(tmp_path / "owner").ca_pem, "")
    folder = tmp_path / "report"
    no_extensions()
    telemetry = ReportOpener(config, "", str(folder))()
    telemetry.begin(genesis)
    telemetry.finish("stopped")
    assert not telemetry.report_problem and not (folder / LEDGER).exists()
    assert records_class().genesis_in(folder).config_hash == genesis.config_hash
    records = records_class()(folder, resume=True)
    assert not records.is_of_other_run(genesis)
    restarted = genesis_of(load(None, ["run_id=first", "layout.replicas=3"]), (), genesis.authority.encode(), "")
    assert records.is_of_other_run(restarted) and records.make_room_for(restarted)
    assert not records.make_room_for(replace(restarted, run_id="second"))

    (folder / LEDGER).touch()
    with pytest.raises(MissingExtensionError, match=r"The ledger .* needs an extension"):
        records_class().decisions_in(folder)


def test_an_invitation_is_refused(tmp_path, no_extensions):
    no_extensions()
    with pytest.raises(MissingExtensionError, match=r"mesh\.invitation_dir needs an extension"):
        load(None, [f"mesh.invitation_dir={tmp_path}"])


@pytest.mark.slow
def test_a_plain_training_that_saves_imports_none_of_them(tmp_path):
    modules = subprocess.check_output([sys.executable, "-c", PLAIN_TRAINING], cwd=tmp_path, text=True).split()
    assert list((tmp_path / "store").rglob("*.distcp"))
    loaded = {name for name in modules if is_within(name, UNUSED_BY_A_PLAIN_TRAINING)}
    assert loaded - {*UNUSED_BY_A_PLAIN_TRAINING} == set()


def test_a_family_of_transformers_is_refused_without_its_extension(no_extensions):
    no_extensions()
    with pytest.raises(MissingExtensionError, match=r"The model gemma\.json needs an extension"):
        new_model_settings("gemma.json", {"model_type": "gemma"}, 256, 0)


def test_a_custom_optimizer_is_refused_without_its_extension(no_extensions):
    no_extensions()
    with pytest.raises(MissingExtensionError, match="A custom optimizer needs an extension"):
        with_optimizers(RunConfig(optimizer=OptimizerConfig(name="lion")))
