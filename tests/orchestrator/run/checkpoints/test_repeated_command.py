"""A repeated command continues from its newest step, or says at its start what it gives up and how to keep it."""

from __future__ import annotations

import dataclasses
import io
import shlex
import shutil
from dataclasses import dataclass
from pathlib import Path

import pytest

from checkpoint.catalog import checkpoint_ids
from checkpoint.commit import commit
from checkpoint.format.best_step import BEST, BestStep
from checkpoint.format.names import CheckpointId
from checkpoint.storage import claim_lease
from checkpoint.storage.run_claims import RunClaim, write_claim
from checkpoint.storage.store import Store
from checkpoint.storage.urls import is_same_folder
from orchestrator.config.loading import as_yaml
from orchestrator.config.paths import with_absolute_paths
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.environment.output.console import PlainConsole
from orchestrator.run import starting
from orchestrator.run.checkpoints import store_claim
from orchestrator.run.checkpoints.resume import resolve_checkpoint
from orchestrator.run.checkpoints.store_choice import with_store
from orchestrator.run.checkpoints.store_claim import claimed_store
from orchestrator.run.ending.errors import AlreadyFinishedError
from tessera import runs
from tests.checkpoint.support.small_checkpoint import save, write
from tests.orchestrator.config.resolved import load_resolved

pytestmark = pytest.mark.slow
BASE = "run_id=job model.vocab_size=256 train.steps=100 data.fingerprint=text layout.max_model_share=1"
OWN = "checkpoint.url=ck checkpoint.resume=ck"
COPY = "checkpoint.resume=ck checkpoint.url=cp"
ANNEAL = "checkpoint.resume=ck checkpoint.url=anneal optimizer.lr=0.0001"


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.chdir(tmp_path)


@dataclass
class Start:
    config: RunConfig
    said: str

    @property
    def step(self):
        return self.config.checkpoint.first_commit

    def train(self, step, *, keeps_earlier=True, **protocol):
        """Save the checkpoint of a step, as the participants would."""
        store = Store.open(self.config.checkpoint.url)
        for old in [] if keeps_earlier else checkpoint_ids(store):
            store.delete_folder(old.folder)
        id = CheckpointId(self.config.checkpoint.first_timeline, step)
        manifest = save(store, id, step, self.config.run_id, as_yaml(self.config, for_sharing=True))
        store.delete([id.manifest])
        position = {"fingerprint": self.config.data.fingerprint, "samples": 1000 * step}
        commit(store, dataclasses.replace(manifest, data_position=position, protocol=protocol))
        return self


def configured(command):
    """Of a setting that is given twice, the last value counts."""
    settings = {word.partition("=")[0]: word for word in shlex.split(f"{BASE} {command}")}
    return with_absolute_paths(load_resolved(None, list(settings.values())))


def start(command):
    """Do what the driver does before it starts Ray."""
    said = []
    config = with_store(configured(command), said.append)
    config = resolve_checkpoint(config, lambda event: said.append(event.sentence), say=said.append)
    with claimed_store(config, said.append):
        return Start(config, "\n".join(said))


@pytest.mark.parametrize("by", [COPY, "checkpoint.url=cp checkpoint.resume=cp"])
@pytest.mark.parametrize("keeps_earlier", [True, False])
def test_a_copied_store_that_has_gone_on_is_continued(by, keeps_earlier):
    start(OWN).train(20)
    shutil.copytree("ck", "cp")
    assert start(by).train(60, keeps_earlier=keeps_earlier).step == 20
    again = start(COPY)
    assert again.step == 60
    assert "gives up" not in again.said


@pytest.mark.parametrize("choice", ["", "checkpoint.resume_commit=10", "checkpoint.skip_steps=5"])
def test_a_resume_into_another_store_continues_there_until_it_has_finished(choice):
    start(OWN).train(10).train(20)
    command = f"{ANNEAL} {choice}"
    assert start(command).step == start(command).train(40).step  # the first start was killed before it saved
    for step in (40, 50, 60):
        again = start(f"{command} layout.stages={step // 20} layout.replicas={step // 10}")
        assert (again.step, again.config.checkpoint.first_sample) == (step, 1000 * step)
        again.train(step + 10, keeps_earlier=False)
    start(command).train(100)
    with pytest.raises(AlreadyFinishedError):
        start(command)


def test_it_continues_there_whatever_has_become_of_the_source():
    start(OWN).train(20)
    start(ANNEAL).train(40)
    start(OWN).train(30)
    start(OWN).train(90)
    assert start(ANNEAL).step == 40
    shutil.rmtree("ck")
    assert start(ANNEAL).step == 40


@pytest.mark.parametrize(
    "other",
    ["checkpoint.resume=other", "checkpoint.resume_commit=10", "optimizer.lr=0.5", "data.fingerprint=code"],
)
def test_another_command_does_not_take_over_that_store(other):
    start(OWN).train(10).train(20)
    start("checkpoint.url=other").train(20)
    start(ANNEAL).train(40)
    with pytest.raises(ConfigError, match=r"is not free: .* the newest of commit 40"):
        start(f"{ANNEAL} {other}")


def test_an_outdated_copy_does_not_replace_its_source():
    start(OWN).train(10)
    second = start(OWN).train(20, keeps_earlier=False)
    shutil.copytree("ck", "cp")
    second.train(60, keeps_earlier=False)
    with pytest.raises(ConfigError, match="is not free"):
        start(COPY)


@pytest.mark.parametrize(
    "command",
    [
        f"{OWN} checkpoint.resume_commit=20",
        f"{OWN} checkpoint.resume_commit=20 checkpoint.resume_timeline=0 checkpoint.skip_steps=5",
        f"{COPY} checkpoint.resume_commit=20",
        f"{COPY} optimizer.lr=0.5",
    ],
)
def test_going_back_names_the_steps_and_its_advice_keeps_them(command):
    start(OWN).train(20)
    shutil.copytree("ck", "cp")
    start(OWN if OWN in command else COPY.replace("resume=ck", "resume=cp")).train(60)
    back = start(command).train(21)  # stopping it saves a checkpoint, too
    assert back.step == 20
    assert "gives up steps 21 to 60" in back.said
    kept = start(f"{command} {back.said.split('`')[1]}")
    assert (kept.step, kept.config.checkpoint.first_sample) == (60, 60_000)


def test_going_back_again_names_the_newest_and_the_furthest_checkpoint():
    start(OWN).train(20).train(60)
    start(f"{OWN} checkpoint.resume_commit=20").train(30)
    said = start(f"{OWN} checkpoint.resume_commit=20 optimizer.lr=0.5").said
    assert "steps 21 to 30" in said and "steps 21 to 60" in said


def test_nothing_is_given_up_by_naming_the_newest_checkpoint_or_by_saving_elsewhere():
    start(OWN).train(20).train(60)
    for command in (OWN, f"{OWN} checkpoint.resume_commit=60", f"{ANNEAL} checkpoint.resume_commit=20"):
        assert "gives up" not in start(command).said


@pytest.mark.parametrize("choice", ["resume_commit=10", "skip_steps=2", "resume_commit=10 checkpoint.skip_steps=2"])
@pytest.mark.parametrize("keeps_earlier", [True, False])
def test_going_back_or_skipping_applies_once_however_often_the_command_is_repeated(choice, keeps_earlier):
    start(OWN).train(10).train(20)
    command = f"{OWN} checkpoint.{choice}"
    assert start(command).step == start(command).train(22).step <= 20  # the first start was killed before it saved
    for step in (22, 32, 42):
        again = start(command)
        assert (again.step, again.config.checkpoint.first_sample) == (step, 1000 * step)
        assert "gives up" not in again.said
        again.train(step + 10, keeps_earlier=keeps_earlier)


def test_another_number_of_steps_is_another_skip_and_more_steps_to_train_are_not():
    start(OWN).train(20)
    start(f"{OWN} checkpoint.skip_steps=4").train(60)
    assert start(f"{OWN} checkpoint.skip_steps=4 train.steps=200").config.checkpoint.first_sample == 60_000
    assert start(f"{OWN} checkpoint.skip_steps=5").config.checkpoint.first_sample == 60_000 + 5 * 128


@pytest.mark.parametrize("resume", ["ck/", "./sub/../ck", "file://{here}/ck/", "link", "file://{here}/link"])
def test_a_folder_is_the_same_in_any_spelling(resume, tmp_path):
    Path("link").symlink_to("ck")
    command = f"checkpoint.url=ck checkpoint.resume={resume.format(here=tmp_path)}"
    assert start(command).train(20).step == 0
    assert start(command).train(100).step == 20
    with pytest.raises(AlreadyFinishedError):
        start(command)


def test_a_bucket_is_the_same_with_a_trailing_slash(tmp_path):
    command = f"checkpoint.url=memory://{tmp_path.name}/new/ checkpoint.resume=memory://{tmp_path.name}/new"
    assert start(command).train(20).step == 0
    assert start(command).step == 20
    assert is_same_folder("s3://b/new/", "s3://b/new") and is_same_folder("s3a://b/new", "s3://b/new")
    assert not is_same_folder("s3://b/new", "s3://b/new2") and not is_same_folder("", ".")


@pytest.mark.parametrize("command", [OWN, "checkpoint.url=ck"])
def test_a_job_continues_on_another_number_of_nodes(command):
    write(Store.open("ck"), CheckpointId(0, 5), 0, 0, "killed")
    assert start(f"{command} layout.stages=2").train(20).step == 0
    assert start(f"{command} layout.stages=4 layout.replicas=3").step == 20


def test_a_preempted_job_may_finish_its_last_checkpoint_while_the_next_one_waits(monkeypatch):
    first = start(OWN).train(20)
    store = Store.open("ck")
    claim = RunClaim("job", "node-1", "its processes", 7, 0, 0, "")
    write_claim(store, claim)

    def finish(seconds):
        first.train(27)
        store.delete([claim.path])

    monkeypatch.setattr(claim_lease.time, "sleep", finish)
    assert start(OWN).step == 27


def test_a_training_that_has_stopped_early_has_finished():
    best = BestStep(commit=10, loss=1.0, last_commit=40)
    start(OWN).train(40, **{BEST: best.to_json()})
    with pytest.raises(AlreadyFinishedError, match="stopped early") as finished:
        start(OWN)
    assert start(f"{OWN} {str(finished.value).split()[-1].rstrip('.')}").step == 40


def test_a_finished_store_is_no_result_of_other_settings():
    start(OWN).train(100)
    with pytest.raises(ConfigError, match="not before the end") as refusal:
        start(f"{OWN} optimizer.lr=0.5")
    assert not isinstance(refusal.value, AlreadyFinishedError)


@pytest.mark.parametrize(
    ("change", "named"),
    [
        ("layout.replicas=2", "layout.replicas=1"),
        ("train.validate_every=7", "train.validate_every="),
        ("data.fingerprint=more", "other data"),
        ("checkpoint.resume=ck checkpoint.resume_commit=10 checkpoint.skip_steps=1", "other settings"),
    ],
)
def test_a_new_folder_for_changed_settings_names_the_unfinished_training(change, named):
    start(OWN).train(10)
    command = "'telemetry.output=my runs' layout.replicas=1"
    url = start(command).train(20).config.checkpoint.url
    changed = start(f"{command} {change}")
    assert changed.config.checkpoint.url != url
    (line,) = (line for line in changed.said.splitlines() if url in line)
    assert f"unfinished training at step 20, with {named}" in line
    continued = start(f"{command} {change} {line.partition('instead, add ')[2]}")
    assert (continued.step, continued.config.checkpoint.url) == (20, url)


def test_trainings_that_cannot_be_continued_are_not_named(monkeypatch):
    start("train.steps=20").train(20)
    start("model.num_layers=4").train(20)
    assert "unfinished" not in start("").said
    running = start("run_id=running optimizer.lr=0.5")
    monkeypatch.setattr(store_claim, "is_under_way", lambda run: run == "running")
    with claimed_store(running.config, print):
        running.train(20)
        assert "unfinished" not in start("").said


def test_a_kept_model_is_found_behind_a_deleted_one_and_by_another_spelling_of_its_source(tmp_path):
    start(OWN).train(10)
    command = "checkpoint.resume=ck"
    first = start(command).train(100)
    start(command).train(30)
    shutil.rmtree(first.config.checkpoint.url)
    assert start(f"checkpoint.resume=file://{tmp_path}/ck/").step == 30


def test_a_kept_model_with_shorter_rows_than_its_source_is_continued():
    start(f"{OWN} train.seq_len=64 data.fingerprint=text").train(10)
    first = start("train.seq_len=64 checkpoint.resume=ck")
    model = dataclasses.replace(first.config.model, max_positions=128)  # as a resume from longer rows sets it
    Start(dataclasses.replace(first.config, model=model), "").train(30)
    assert start("train.seq_len=64 checkpoint.resume=ck").step == 30


def test_a_kept_model_that_is_damaged_is_named():
    url = start("").train(20).config.checkpoint.url
    (Path(url) / CheckpointId(0, 20).manifest).write_text("{}")
    assert f"The training in {url} cannot be continued" in start("").said


def test_the_command_of_a_finished_run_succeeds_without_training(monkeypatch):
    start(OWN).train(100)
    monkeypatch.setattr(starting, "resolve_config", lambda config, *outputs: config)
    monkeypatch.setattr(starting, "Driver", lambda *given: pytest.fail("it trains"))
    console = PlainConsole(file=io.StringIO())
    assert runs.run_command("train", configured(OWN), "tessera train", console) == 0
    assert "There is nothing left to train" in console.file.getvalue()


@pytest.mark.parametrize("keeps_earlier", [True, False])
def test_two_stores_may_have_the_same_last_name(keeps_earlier):
    main = "checkpoint.url=main/ck checkpoint.resume=main/ck"
    anneal = "checkpoint.resume=main/ck checkpoint.url=anneal/ck optimizer.lr=0.0001"
    start(main).train(10).train(20)
    start(f"{anneal} checkpoint.resume_commit=20").train(40)
    with pytest.raises(ConfigError, match="is not free"):
        start(f"{anneal} checkpoint.resume_commit=10")
    start(anneal).train(50, keeps_earlier=keeps_earlier)
    start(main).train(22)
    start(main).train(24)
    assert start(anneal).step == 50


def start_job(monkeypatch, command, restarts):
    """Do what `tessera slurm train` does before it starts Ray."""
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.setenv("SLURM_RESTART_COUNT", str(restarts))
    config = configured(f"ray.address=slurm {command}")
    config = with_store(config, print)
    return Start(resolve_checkpoint(config, lambda event: None), "")


@pytest.mark.parametrize("store", ["", "checkpoint.url=ck"])
def test_a_requeued_job_continues_with_any_layout_and_does_not_repeat_a_finished_training(monkeypatch, store):
    start_job(monkeypatch, f"{store} layout.replicas=2", restarts=0).train(20)
    assert start_job(monkeypatch, f"{store} layout.replicas=1", restarts=1).train(100).step == 20
    with pytest.raises(AlreadyFinishedError):
        start_job(monkeypatch, f"{store} layout.replicas=3", restarts=2)


def test_a_job_goes_back_only_until_it_has_saved(monkeypatch):
    start(OWN).train(20).train(60)
    back = f"{OWN} checkpoint.resume_commit=20"
    assert start_job(monkeypatch, back, restarts=0).step == 20
    assert start_job(monkeypatch, back, restarts=1).train(30).step == 20
    assert start_job(monkeypatch, back, restarts=2).train(40).step == 30
    assert start_job(monkeypatch, back, restarts=3).step == 40


@pytest.mark.parametrize("choice", ["checkpoint.resume_commit=20", "checkpoint.skip_steps=2"])
def test_one_of_several_sites_goes_back_or_skips_once(choice, tmp_path):
    def start_site():
        config = with_store(configured(f"{OWN} mesh.invitation_dir={tmp_path} {choice}"), print)
        return Start(resolve_checkpoint(config, lambda event: None), "")

    start(OWN).train(20).train(40)
    first = start_site().train(60)
    again = start_site()
    begun = first.config.checkpoint.first_sample
    assert (first.step, begun > 1000 * first.step) == ((20, False) if "commit" in choice else (40, True))
    assert (again.step, again.config.checkpoint.first_sample) == (60, 1000 * 60)
