"""Resuming in detail: paths, limits, timeline numbers, and which failures mean a damaged checkpoint."""

from __future__ import annotations

import dataclasses
from pathlib import Path

import pytest

from actors.run_events.base import RunEvent
from checkpoint.config import CheckpointConfig
from checkpoint.format.names import CheckpointId
from checkpoint.storage.store import Store
from orchestrator.config.loading import load
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.run.checkpoints.resume import resolve_checkpoint
from orchestrator.run.ending.errors import AlreadyFinishedError
from tests.checkpoint.support.small_checkpoint import save, write

STEPS = 40


@pytest.fixture
def store_folder(tmp_path: Path) -> Path:
    """A store with commits 10 of timeline 0 and 39 of timeline 2."""
    store = Store.open(str(tmp_path / "store_folder"))
    for timeline, commit in ((0, 10), (2, 39)):
        save(store, CheckpointId(timeline, commit))
    return tmp_path / "store_folder"


def config(**settings: object) -> RunConfig:
    """A run of forty steps."""
    base = load(None, ["model.vocab_size=256", f"train.steps={STEPS}"])
    return dataclasses.replace(base, checkpoint=CheckpointConfig(**settings))  # type: ignore[arg-type]


def chosen(given: RunConfig, skip: frozenset[CheckpointId] = frozenset()) -> tuple[CheckpointConfig, list[str]]:
    """Return the checkpoint settings of a run, and the sentences of the reported events."""
    events: list[RunEvent] = []
    settings = resolve_checkpoint(given, events.append, skip).checkpoint
    return settings, [event.sentence for event in events]


def test_a_run_without_resume_starts_fresh() -> None:
    found, reported = chosen(config())
    assert (found, reported) == (CheckpointConfig(), [])


@pytest.mark.parametrize(("steps", "is_own_store"), [(39, True), (39, False), (10, True)])
def test_only_a_run_whose_own_store_ends_at_its_last_step_counts_as_finished(store_folder, steps, is_own_store):
    given = config(resume=str(store_folder), url=str(store_folder) if is_own_store else "")
    with pytest.raises(ConfigError, match="not before the end") as refusal:
        chosen(dataclasses.replace(given, train=dataclasses.replace(given.train, steps=steps)))
    assert isinstance(refusal.value, AlreadyFinishedError) == (steps == 39 and is_own_store)


def test_a_run_can_resume_from_the_commit_before_its_last_step(store_folder: Path) -> None:
    found, reported = chosen(config(resume=str(store_folder)))
    assert (found.resume_timeline, found.resume_commit) == (2, 39)
    assert reported == ["resuming from commit 39 (t0002-c0000000039)"]
    short = dataclasses.replace(config(resume=str(store_folder)), train=dataclasses.replace(config().train, steps=39))
    with pytest.raises(
        ConfigError,
        match=r"^checkpoint\.resume: commit 39 is not before the end of the run\. ",
    ):
        chosen(short)


def test_a_run_can_resume_from_a_named_commit(store_folder: Path) -> None:
    store = Store.open(str(store_folder))
    for timeline, commit in ((1, 10), (3, 0)):
        save(store, CheckpointId(timeline, commit))
    found, reported = chosen(config(resume=str(store_folder), resume_timeline=0, resume_commit=10))
    assert (found.resume_timeline, found.resume_commit) == (0, 10)
    assert reported == ["resuming from commit 10 (t0000-c0000000010)"]
    latest = chosen(config(resume=str(store_folder), resume_commit=10))[0]
    assert (latest.resume_timeline, latest.resume_commit) == (1, 10), "the latest timeline that has the commit"
    first = chosen(config(resume=str(store_folder), resume_commit=0))[0]
    assert (first.resume_timeline, first.resume_commit) == (3, 0), "commit 0, before the first step, is a commit too"


def test_settings_that_choose_no_checkpoint_are_explained(store_folder: Path) -> None:
    """Otherwise the run would begin from scratch, or with another checkpoint."""
    with pytest.raises(ConfigError, match=r"^checkpoint\.resume_commit=10 needs checkpoint\.resume, the folder"):
        chosen(config(resume_commit=10))
    with pytest.raises(ConfigError, match=r"^checkpoint\.resume_timeline=1 needs checkpoint\.resume_commit\.$"):
        chosen(config(resume=str(store_folder), resume_timeline=1))
    with pytest.raises(ConfigError, match=r"is one checkpoint\. To resume from it, set (.*)$") as error:
        chosen(config(resume=f"{store_folder}/{CheckpointId(0, 10).folder}/"))
    advice = dict(one.removeprefix("checkpoint.").split("=") for one in str(error.value).split(" set ")[1].split())
    assert advice == {"resume": str(store_folder), "resume_timeline": "0", "resume_commit": "10"}


def test_a_named_commit_that_cannot_be_used_is_an_error(store_folder: Path) -> None:
    with pytest.raises(ConfigError, match=r"no checkpoint of commit 11\. There are those of commit 10, 39\.$"):
        chosen(config(resume=str(store_folder), resume_commit=11))
    with pytest.raises(ConfigError, match=r"no checkpoint of commit 10 in timeline 2\. There are"):
        chosen(config(resume=str(store_folder), resume_commit=10, resume_timeline=2))
    (store_folder / CheckpointId(2, 39).manifest).write_text("{}")
    with pytest.raises(ConfigError, match=r"the checkpoint of commit 39 is unusable: .*manifest\.json is malformed"):
        chosen(config(resume=str(store_folder), resume_commit=39))


def test_skipped_newer_checkpoints_are_reported(store_folder: Path) -> None:
    write(Store.open(str(store_folder)), CheckpointId(3, 1), 0, 0, "w")
    (store_folder / CheckpointId(2, 39).manifest).write_text("{}")
    found, reported = chosen(config(resume=str(store_folder)))
    assert (found.resume_timeline, found.resume_commit) == (0, 10)
    assert reported == [
        "skipped checkpoint t0003-c0000000001: checkpoint t0003-c0000000001 has no manifest: it was never completed.",
        "skipped checkpoint t0002-c0000000039: t0002-c0000000039/manifest.json is malformed: the manifest lacks "
        "'format'.",
        "resuming from commit 10 (t0000-c0000000010)",
    ]
    with pytest.raises(ConfigError, match=r"checkpoint\.resume=.*none of 2 checkpoints can be used"):
        chosen(config(resume=str(store_folder)), frozenset({CheckpointId(0, 10)}))


@pytest.mark.parametrize(
    ("there", "resumed", "given", "timeline"),
    [
        pytest.param([], -1, 0, 0, id="an empty folder"),
        pytest.param([0], -1, 0, 1, id="above what is there"),
        pytest.param([0, 4], -1, 0, 5, id="above the latest that is there"),
        pytest.param([], 2, 0, 3, id="above the resumed one of another store"),
        pytest.param([4], 2, 0, 5, id="above both"),
        pytest.param([1], 2, 0, 3, id="above both, the other way round"),
        pytest.param([1], 2, 9, 9, id="not below the configured one"),
    ],
)
def test_the_run_writes_checkpoints_of_a_later_timeline_than_all_others(
    there: list[int], resumed: int, given: int, timeline: int, tmp_path: Path
) -> None:
    store = Store.open(str(tmp_path))
    for number in there:
        write(store, CheckpointId(number, 5), 0, 0, "w")
    settings: dict[str, object] = {}
    if resumed >= 0:
        elsewhere = str(tmp_path / "elsewhere")
        save(Store.open(elsewhere), CheckpointId(resumed, 5))
        settings = {"resume": elsewhere}
    found, _ = chosen(config(url=str(tmp_path), first_timeline=given, **settings))
    assert found.first_timeline == timeline


def test_an_unreadable_store_is_reported_with_its_setting() -> None:
    with pytest.raises(ConfigError, match=r"^checkpoint\.url=nonsense://x: 'nonsense://x' is not a URL of a folder"):
        chosen(config(url="nonsense://x"))
    with pytest.raises(ConfigError, match=r"^checkpoint\.resume=nonsense://x: 'nonsense://x' is not a URL"):
        chosen(config(resume="nonsense://x"))
