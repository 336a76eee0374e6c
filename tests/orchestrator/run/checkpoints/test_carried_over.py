"""What a resume keeps although other settings change: data position, validation, best checkpoint and retention."""

from __future__ import annotations

import json
import shutil
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from actors.interface.counted_tokens import StepSamples
from actors.participant.checkpoints import commit_checkpoint
from actors.steps.shared.shard_jobs import Purpose
from checkpoint.catalog import checkpoint_ids, newest_good
from checkpoint.format.best_step import BEST, BestStep
from checkpoint.format.manifest import CHANGES, LOSSES
from checkpoint.storage.store import Store
from orchestrator.config.loading import config_hash
from orchestrator.config.run_config import RunConfig
from orchestrator.run.checkpoints.carried_over import resumed_losses, with_earlier_validation
from orchestrator.run.checkpoints.resume import resolve_checkpoint
from orchestrator.run.checkpoints.store_claim import claimed_store
from orchestrator.run.participants.run_settings import shared_settings_of
from orchestrator.tickets.invitations import write_invitation
from sharding.plan.steering import History
from tests.actors.participant.test_checkpoint_commit import receipts
from tests.orchestrator.run.checkpoints.test_changed_settings import config, corpus, resume, samples, spec
from tests.releases.rosters import store_as_released

__all__ = ["corpus"]

BEST_AT_6 = {BEST: BestStep(6, 0.8, 0, 6, 0.8).to_json()}


def save(run: RunConfig, *commits: int, protocol=None) -> None:
    folder, timeline = Path(run.checkpoint.url), run.checkpoint.first_timeline
    for commit in commits:
        commit_checkpoint(spec(run), timeline, commit, receipts(folder, commit, timeline, run.run_id), protocol or {})
    (folder / "runs" / f"{run.run_id}.json").unlink()


def store(corpus: Path) -> Store:
    return Store.open(str(corpus.parent / "store"))


def stored(corpus: Path) -> list[int]:
    return sorted(id.commit for id in checkpoint_ids(store(corpus)))


def rows(corpus: Path, name: str, count: int = 30) -> Path:
    path = corpus.with_name(name)
    path.write_text("".join(json.dumps({"text": f"Row {number} of {name}."}) + "\n" for number in range(count)))
    return path


def validated(run: RunConfig) -> list[bytes]:
    """Return the rows that count in a validation."""
    tokens = spec(run).tokens()
    found = np.concatenate([tokens.validation(index) for index in range(run.train.validation_microbatches)])
    assert StepSamples(tokens, run.train).counted(0, Purpose.VALIDATE) == (found[:, 1:] >= 0).sum()
    return [row.tobytes() for row in found if (row >= 0).any()]


def said(events) -> str:
    return "\n".join(event.sentence for event in events)


# --- the place in the data


@pytest.mark.parametrize("change", ["another file", "one more row"])
@pytest.mark.parametrize("is_mix", [False, True])
def test_another_validation_goes_on_with_the_next_sample(corpus, change, is_mix) -> None:
    mix = [f"data.mix=[{{source: {corpus}, weight: 3}}, {{source: {rows(corpus, 'b.jsonl')}}}]"] * is_mix
    mix += ["data.source=stdlib"] * is_mix
    first = config(corpus, f"data.validation={rows(corpus, 'v1.jsonl')}", *mix)
    save(first, 6)
    expected = samples(first, 6, 12)
    other = rows(corpus, "v2.jsonl") if change == "another file" else rows(corpus, "v1.jsonl", 31)
    second, told = resume(corpus, f"data.validation={other}", *mix)
    assert second.checkpoint.first_sample == 48 and samples(second, 6, 12) == expected
    assert [event.setting for event in told] == ["data.validation"]
    assert "next sample" in said(told) and "not comparable" in said(told)


@pytest.mark.parametrize("has_grown", [False, True])
def test_a_validation_that_is_added_changed_and_removed_never_moves_the_place_in_the_data(corpus, has_grown) -> None:
    run = config(corpus)
    if has_grown:  # the held-out text then has ranges of its own
        with claimed_store(run, print):
            commit_checkpoint(spec(run), 0, 2, receipts(corpus.parent / "store", 2, 0, run.run_id), {})
        corpus.write_text("Before. " * 99 + corpus.read_text())
        run, _ = resume(corpus)
        assert run.checkpoint.held_out
    expected = samples(run, 2 * has_grown, 40)[-8:]
    first, second = (f"data.validation={rows(corpus, name)}" for name in ("v1.jsonl", "v2.jsonl"))
    for commit, settings in ((6, [first]), (7, [first]), (8, [second]), (9, [])):
        save(run, commit)
        before = validated(run)
        run, told = resume(corpus, *settings)
        assert samples(run, 39, 40) == expected
        assert (validated(run) == before) == (not told) == (commit == 7)


def test_with_a_first_validation_another_corpus_holds_nothing_out(corpus) -> None:
    save(config(corpus), 6)
    settings = f"data.source={rows(corpus, 'b.jsonl', 99)}", f"data.validation={rows(corpus, 'v1.jsonl')}"
    assert resume(corpus, *settings)[0].data.fingerprint == config(corpus, *settings).data.fingerprint


def test_another_validation_allows_longer_rows_as_the_same_one_does(corpus) -> None:
    given = f"data.validation={rows(corpus, 'v1.jsonl')}"
    save(config(corpus, given), 6)
    same, _ = resume(corpus, given, "train.seq_len=32")
    other, _ = resume(corpus, f"data.validation={rows(corpus, 'v2.jsonl')}", "train.seq_len=32")
    assert other.train.earlier_rows == "16@48" and samples(other, 6, 8) == samples(same, 6, 8)


def test_another_validation_keeps_the_mixes_of_tessera_set(corpus) -> None:
    save(config(corpus, f"data.validation={rows(corpus, 'v1.jsonl')}"), 6)
    manifest, _ = newest_good(store(corpus))
    history = History({}, [(16, [{"source": "web", "weight": 1, "fingerprint": "0" * 24}])])
    steered = replace(manifest, data_position=manifest.data_position | {CHANGES: history.to_text()})
    store(corpus).put(manifest.id.manifest, steered.to_bytes())
    second, _ = resume(corpus, f"data.validation={rows(corpus, 'v2.jsonl')}")
    assert History.from_text(second.checkpoint.resumed_changes) == history


def test_other_weights_or_text_beside_another_validation_are_other_samples(corpus) -> None:
    def mix(first: int, second: int) -> list[str]:
        entries = f"{{source: {corpus}, weight: {first}}}, {{source: {rows(corpus, 'b.jsonl')}, weight: {second}}}"
        return ["data.source=stdlib", f"data.mix=[{entries}]"]

    save(config(corpus, f"data.validation={rows(corpus, 'v1.jsonl')}", *mix(3, 1)), 6)
    other = f"data.validation={rows(corpus, 'v2.jsonl')}"
    assert resume(corpus, other, *mix(6, 2))[0].checkpoint.first_sample == 48
    assert resume(corpus, other, *mix(1, 3))[0].checkpoint.first_sample == 0
    corpus.write_text(corpus.read_text() + "more")
    second, told = resume(corpus, other, *mix(3, 1))
    assert second.checkpoint.first_sample == 0 and told[0].setting == "data.source"


@pytest.mark.parametrize("is_earlier_invitation", [False, True])
def test_all_sites_begin_alike_and_as_the_release_that_has_invited_them(corpus, is_earlier_invitation) -> None:
    save(config(corpus, f"data.validation={rows(corpus, 'v1.jsonl')}"), 6)
    changed = [f"data.validation={rows(corpus, 'v2.jsonl')}", "train.microbatch_size=1", "layout.replicas=1"]
    folder = corpus.parent / "invitation"
    write_invitation(config(corpus, *changed), folder, ["127.0.0.1:47001", "127.0.0.1:47002"])
    if is_earlier_invitation:
        store_as_released(folder, before_0_12=True)
    site = [*changed, f"mesh.invitation_dir={folder}"]
    reading, _ = resume(corpus, *site)
    computing, _ = resume(corpus, *site[1:], "data.source=none")
    assert config_hash(reading) == config_hash(computing)
    begun = (reading.checkpoint.first_sample, reading.train.validation_microbatches)
    assert begun == ((0, 8) if is_earlier_invitation else (48, 16))


def test_a_first_validation_keeps_the_place_in_the_data_at_invited_sites(corpus) -> None:
    first = config(corpus, "layout.replicas=1")
    save(first, 6)
    changed = [f"data.validation={rows(corpus, 'v1.jsonl')}", "layout.replicas=1"]
    addresses = ["127.0.0.1:47001", "127.0.0.1:47002"]
    write_invitation(config(corpus, *changed), unaware := corpus.parent / "unaware", addresses)
    with pytest.raises(ValueError, match=r"`tessera invite` with checkpoint\.resume"):
        resume(corpus, *changed, f"mesh.invitation_dir={unaware}")
    owner = config(corpus, *changed, f"checkpoint.resume={first.checkpoint.url}")
    write_invitation(owner, folder := corpus.parent / "invitation", addresses)
    reading, _ = resume(corpus, *changed, f"mesh.invitation_dir={folder}")
    computing, _ = resume(corpus, *changed[1:], f"mesh.invitation_dir={folder}", "data.source=none")
    assert config_hash(reading) == config_hash(computing)
    assert reading.checkpoint.first_sample == 48 and samples(reading, 6, 12) == samples(first, 6, 12)


# --- the validation, and the best checkpoint


@pytest.mark.parametrize("has_file", [False, True])
@pytest.mark.parametrize("setting", ["microbatch_size=1", "microbatch_size=3", "microbatch_size=32", "seed=-5"])
def test_the_validation_keeps_its_samples_through_two_resumes(corpus, setting, has_file) -> None:
    data = [f"data.validation={rows(corpus, 'v1.jsonl')}" if has_file else "data.holdout=0.2", "train.keep_best=true"]
    first = config(corpus, *data)
    save(first, 6, protocol=BEST_AT_6)
    second, told = resume(corpus, *data, f"train.{setting}")
    assert "a validation still has 16 samples" in said(told)
    save(second, 9, protocol=BEST_AT_6)
    third, told = resume(corpus, *data, f"train.{setting}")
    assert not told and third.checkpoint.best_before.kept_commit == 6
    assert validated(first) == validated(second) == validated(third)
    assert resolve_checkpoint(replace(third, checkpoint=second.checkpoint)).train == third.train, "after damage"
    assert resume(corpus, *data)[0].train == first.train


def test_a_step_of_the_same_size_is_not_called_another_one(corpus) -> None:
    save(config(corpus), 6)
    _, told = resume(corpus, "train.num_microbatches=8", "train.microbatch_size=1")
    assert "still trains on 8 samples" in said(told) and "not 8" not in said(told)


def test_with_half_the_microbatch_the_best_checkpoint_stays_the_best(corpus) -> None:
    keeping = ["train.keep_best=true", "checkpoint.keep_last=1"]
    save(config(corpus, *keeping), 6, 9, protocol=BEST_AT_6)
    second, _ = resume(corpus, *keeping, "train.microbatch_size=1")
    assert second.checkpoint.best_before == BestStep(6, 0.8, 0, 6, 0.8)


@pytest.mark.parametrize(
    "setting", ["train.validation_microbatches=4", "data.holdout=0.1", "train.seq_len=32", "train.keep_best=false"]
)
def test_a_best_checkpoint_that_cannot_be_compared_stays_and_is_named(corpus, setting) -> None:
    keeping = ["train.keep_best=true", "checkpoint.keep_last=1"]
    save(config(corpus, *keeping), 6, 9, protocol=BEST_AT_6)
    second, told = resume(corpus, *keeping, setting)
    assert second.checkpoint.best_before is None
    assert "t0000-c0000000006" in said(told) and ("not comparable" in said(told)) == second.train.keep_best
    save(second, 12)
    save(resume(corpus, *keeping, setting)[0], 15)
    assert stored(corpus) == [6, 15]


def test_going_back_by_hand_keeps_the_best_checkpoint_of_the_steps_that_are_given_up(corpus) -> None:
    keeping = ["train.keep_best=true", "checkpoint.keep_last=1", "checkpoint.keep_every_n=4"]
    first = config(corpus, *keeping)
    save(first, 4)
    save(first, 6, 9, protocol=BEST_AT_6)
    save(resume(corpus, *keeping, "checkpoint.resume_commit=4")[0], 5)
    assert stored(corpus) == [4, 5, 6]


# --- the usual loss


def test_the_usual_loss_goes_on_unless_a_change_may_raise_the_loss(corpus) -> None:
    watching = "train.max_spike_rollbacks=3"
    save(config(corpus, watching), 6, protocol={LOSSES: [1.1, 1.0], "loss": 1.04})
    second, _ = resume(corpus, watching, "optimizer.lr=0.001", "train.microbatch_size=1")
    assert second.checkpoint.resumed_losses == [1.1, 1.0]
    assert "checkpoint.resumed_losses" in shared_settings_of(second)
    for setting in (f"data.source={rows(corpus, 'b.jsonl')}", "train.seq_len=32", "codec.name=transform"):
        assert not resume(corpus, watching, setting)[0].checkpoint.resumed_losses


def test_a_checkpoint_of_an_earlier_release_gives_its_one_loss_also_to_a_club(corpus) -> None:
    save(config(corpus), 6, protocol={"loss": 1.04})
    changed = config(corpus, "train.max_spike_rollbacks=3", "train.microbatch_size=1")
    manifest, _ = newest_good(store(corpus))
    assert resumed_losses(manifest, changed) == [1.04]
    club = replace(changed, checkpoint=replace(changed.checkpoint, keepers=2))
    assert resumed_losses(manifest, club) == [1.04]
    newer = replace(manifest, protocol={LOSSES: [1.0]})
    assert resumed_losses(newer, club) == [1.0] and with_earlier_validation(club, newer).train.validation_samples == 16


# --- retention


def test_a_chain_of_jobs_keeps_as_many_checkpoints_as_one_run(corpus) -> None:
    save(config(corpus, "checkpoint.keep_last=2"), 8, 10, 12)
    for job, commits in enumerate([(18, 20), (22,), (24,), (26, 28, 30)]):
        run, told = resume(corpus, "checkpoint.keep_last=2", f"run_id=job-{job}")
        before = stored(corpus)
        save(run, *commits)
        assert not told and stored(corpus) == [*before, *commits][-2:]


def test_what_jobs_of_an_earlier_release_have_left_is_covered_too(corpus) -> None:
    save(config(corpus, "checkpoint.keep_last=2"), 2, 4)
    for job in range(3):
        run, _ = resume(corpus, "checkpoint.keep_last=2", f"run_id=job-{job}")
        save(replace(run, checkpoint=replace(run.checkpoint, continued=[])), 4 * job + 6, 4 * job + 8)
    assert len(stored(corpus)) == 8
    save(resume(corpus, "checkpoint.keep_last=2", "run_id=newer")[0], 18)
    assert stored(corpus) == [16, 18]


@pytest.mark.parametrize("reason", ["best", "milestone"])
def test_what_the_first_job_of_an_earlier_release_has_kept_on_purpose_stays(corpus, reason) -> None:
    rules = ["checkpoint.keep_last=1", "train.keep_best=true"]
    if reason == "best":
        save(config(corpus, *rules), 6, 9, protocol=BEST_AT_6)
    else:
        save(config(corpus, *rules, "checkpoint.keep_every_n=6"), 6, 9)
    rules.append("train.validation_microbatches=4")
    run, _ = resume(corpus, *rules, "run_id=second")
    later_best = {BEST: BestStep(12, 0.9, 1, 12, 0.9).to_json()}
    save(replace(run, checkpoint=replace(run.checkpoint, continued=[], spared=[])), 12, protocol=later_best)
    third, told = resume(corpus, *rules, "run_id=third")
    save(third, 15, protocol=later_best)
    assert stored(corpus) == [6, 12, 15] and "t0000-c0000000006" in said(told)


def test_a_best_checkpoint_of_an_earlier_job_goes_once_a_later_job_has_a_better_one(corpus) -> None:
    rules = ["checkpoint.keep_last=2", "train.keep_best=true"]
    save(config(corpus, *rules), 6, 9, protocol=BEST_AT_6)
    better = {BEST: BestStep(12, 0.7, 1, 12, 0.7).to_json()}
    save(resume(corpus, *rules, "run_id=second")[0], 12, protocol=better)
    save(resume(corpus, *rules, "run_id=third")[0], 15, protocol=better)
    assert stored(corpus) == [12, 15]


def test_several_runs_can_branch_off_at_the_checkpoint_that_they_name(corpus) -> None:
    save(config(corpus, "checkpoint.keep_last=1"), 10)
    for branch, commit in enumerate((12, 14, 16)):
        settings = ["checkpoint.keep_last=1", "checkpoint.resume_commit=10", f"optimizer.lr=0.00{branch + 1}"]
        save(resume(corpus, *settings, f"run_id=branch-{branch}")[0], commit)
    assert stored(corpus) == [10, 12, 14, 16]


@pytest.mark.parametrize(
    ("setting", "staying"),
    [
        ("checkpoint.resume_commit=10", [10, 12]),
        ("data.holdout=0.1", [10, 12]),
        ("checkpoint.keep_every_n=0", [10]),
    ],
    ids=["a branch", "other data", "milestones"],
)
def test_checkpoints_that_a_run_does_not_continue_stay_and_are_named(corpus, setting, staying) -> None:
    rules = ["checkpoint.keep_last=1", f"checkpoint.keep_every_n={10 if 'every' in setting else 0}"]
    save(config(corpus, *rules, "checkpoint.keep_last=2"), 10, 12)
    second, told = resume(corpus, *rules, "run_id=second", setting)
    assert [commit for commit in (10, 12) if f"c{commit:010}" in said(told).partition("does not cover")[2]] == staying
    save(second, 14)
    third, _ = resume(corpus, *rules, "run_id=third", setting, "checkpoint.resume_commit=null")
    save(third, 16)
    assert stored(corpus) == [*staying, 16]
    for commit in staying:  # as the message advises
        shutil.rmtree(corpus.parent / "store" / f"t0000-c{commit:010}")
    assert not resume(corpus, *rules, "run_id=fourth", setting, "checkpoint.resume_commit=null")[1]


# --- other settings


@pytest.mark.parametrize(
    ("before", "setting", "meaning"),
    [
        ([], "averaging.interval=8", "local steps"),
        (["averaging.interval=8"], "averaging.interval=1", "after every step"),
        (["averaging.interval=8"], "averaging.bits=8", "averages use it"),
        ([], "codec.name=quantized", "compressed otherwise"),
        (["codec.name=quantized"], "codec.forward=int4", "compressed otherwise"),
        ([], "model.separator_id=10", "ends a text at this token"),
        (["model.mask_documents=true", "model.separator_id=48"], "model.separator_id=10", "masks divide documents"),
    ],
)
def test_another_averaging_codec_or_separator_is_told(corpus, before, setting, meaning) -> None:
    save(config(corpus, *before), 6)
    _, told = resume(corpus, *before, setting)
    assert f"{setting} (was" in said(told) and meaning in said(told)


@pytest.mark.parametrize("run_id", ["run_id=longer", "train.seed=0"], ids=["another id", "the same id"])
def test_extending_a_finished_run_keeps_its_model(corpus, run_id) -> None:
    save(config(corpus, "train.steps=12"), 8, 12)
    run, told = resume(corpus, "train.steps=64", run_id)
    save(run, 16, 32, 48)
    assert stored(corpus) == [12, 16, 32, 48] and "t0000-c0000000012" in said(told)
    save(resume(corpus, "train.steps=64", "run_id=last")[0], 64)
    assert stored(corpus) == [12, 32, 48, 64]
