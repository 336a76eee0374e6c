"""One training in each checkpoint store; other runs are refused before they start."""

from __future__ import annotations

import dataclasses
import os
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from checkpoint.format.errors import StoreError
from checkpoint.format.names import CheckpointId
from checkpoint.storage import claim_lease, run_claims
from checkpoint.storage.claim_lease import renew
from checkpoint.storage.run_claims import RunClaim, read_claims, write_claim
from checkpoint.storage.store import Store
from orchestrator.config.loading import load
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.run.checkpoints import store_claim
from orchestrator.run.checkpoints.resume import resolve_checkpoint
from orchestrator.run.checkpoints.store_claim import claimed_store
from orchestrator.run.local import run_claim
from orchestrator.run.local.run_claim import claimed_run
from tests.checkpoint.support.small_checkpoint import save, write


@pytest.fixture(autouse=True)
def state_home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setattr(run_claim, "END_S", 0.0)


def config(url: str, *settings: str, run_id: str = "second") -> RunConfig:
    """Return the resolved config of a run that saves to this store."""
    given = ["model.vocab_size=256", "train.steps=40", f"run_id={run_id}", f"checkpoint.url={url}"]
    return resolve_checkpoint(load(None, [*given, *settings]))


def start(resolved: RunConfig, say: Callable[[str], None] = pytest.fail) -> RunClaim:
    """Claim the store, and return the claim that is there during the run. Without `say`, it must not wait."""
    with claimed_store(resolved, say):
        claims = read_claims(Store.open(resolved.checkpoint.url))
        assert set(claims) == {resolved.run_id}
        return claims[resolved.run_id]


@pytest.mark.slow
def test_a_run_claims_its_store_until_it_ends(store_url: str) -> None:
    claim = start(config(store_url))
    assert (claim.run, claim.first_timeline, claim.resumed) == ("second", 0, "")
    assert not Store.open(store_url).files(run_claims.FOLDER), "neither claim nor probe is left"
    start(config(store_url, run_id="third"))


@pytest.mark.slow
def test_a_store_with_another_training_is_refused(store_url: str) -> None:
    save(Store.open(store_url), CheckpointId(0, 20))
    with pytest.raises(ConfigError) as refusal:
        start(config(store_url))
    assert str(refusal.value) == (
        f"checkpoint.url={store_url} is not free: it has checkpoints of run a-run, the newest of commit 20. To "
        f"continue that run, set checkpoint.resume={store_url}. For another run, choose another folder."
    )
    with pytest.raises(ConfigError, match="it has checkpoints of run a-run"):
        start(config(store_url, run_id="a-run"))  # the same id again, but from the beginning
    with pytest.raises(ConfigError, match="it has checkpoints of run a-run"):
        elsewhere = f"{store_url}-elsewhere"
        save(Store.open(elsewhere), CheckpointId(0, 10))
        start(config(store_url, f"checkpoint.resume={elsewhere}"))


def test_a_run_may_continue_the_training_in_its_store(tmp_path: Path) -> None:
    store = Store.open(str(tmp_path))
    save(store, CheckpointId(0, 20))
    claim = start(config(str(tmp_path), f"checkpoint.resume={tmp_path}"))
    assert (claim.first_timeline, claim.resumed) == (1, "t0000-c0000000020")
    start(config(str(tmp_path), f"checkpoint.resume=file://{tmp_path}"))  # the same folder, written in another way


def test_the_leftovers_of_a_run_without_a_complete_checkpoint_do_not_matter(tmp_path: Path) -> None:
    write(Store.open(str(tmp_path)), CheckpointId(0, 5), 0, 0, "w")
    assert start(config(str(tmp_path))).first_timeline == 1


def test_two_runs_at_the_same_time_cannot_share_a_store(tmp_path: Path) -> None:
    url = str(tmp_path / "store")
    first = config(url, run_id="first")
    with claimed_run(first, tmp_path / "report"), claimed_store(first, pytest.fail):
        for settings in ([], [f"checkpoint.resume={url}"]):
            with pytest.raises(ConfigError, match="run first is under way and saves there"):
                start(config(url, *settings))
        assert set(read_claims(Store.open(url))) == {"first"}
    start(config(url))


def test_a_run_of_another_user_of_this_machine_is_found_by_its_process(tmp_path: Path) -> None:
    """Its locks are in another home."""
    url = str(tmp_path / "store")
    for run_id, other in (("same", "same"), ("second", "first")):
        with subprocess.Popen(["sleep", "60"]) as driver:
            claim = dataclasses.replace(start(config(url, run_id=other)), process=driver.pid)
            write_claim(Store.open(url), claim)
            with pytest.raises(ConfigError, match=f"run {other} is under way and saves there"):
                start(config(url, run_id=run_id))
            driver.kill()
        start(config(url, run_id=run_id))


def test_a_process_that_seems_younger_than_its_claim_keeps_the_store_while_it_renews_it(tmp_path, monkeypatch):
    """The time at which a process was created moves when the clock is set."""
    store = Store.open(url := str(tmp_path / "store"))
    claim = dataclasses.replace(start(config(url, run_id="first")), process=os.getppid(), started=1)
    write_claim(store, claim)
    monkeypatch.setattr(claim_lease.time, "sleep", lambda seconds: renew(store, "first", 0))
    with pytest.raises(ConfigError, match="run first is under way"):
        start(config(url), lambda line: None)
    os.utime(tmp_path / "store" / claim.path, (1, 1))  # so another program has got the number of the process
    start(config(url))


def test_a_run_that_was_killed_does_not_block_its_store(tmp_path: Path) -> None:
    """Its driver could not delete the claim."""
    url = str(tmp_path / "store")
    write_claim(Store.open(url), start(config(url, run_id="killed")))
    start(config(url))


def test_a_run_on_another_machine_keeps_its_store_while_it_renews_its_claim(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Also from the command that would continue its training, and from one with the same run id."""
    url, said = str(tmp_path / "store"), list[str]()
    store = Store.open(url)
    write_claim(store, elsewhere(start(config(url, run_id="first"))))
    monkeypatch.setattr(claim_lease.time, "sleep", lambda seconds: renew(store, "first", 0))
    for run_id, resume in (("second", False), ("second", True), ("first", True)):
        settings = [f"checkpoint.resume={url}"] if resume else []
        with pytest.raises(ConfigError, match="run first is under way on the machine elsewhere and saves there"):
            start(config(url, *settings, run_id=run_id), said.append)
    assert said[0] == "Run first has saved there from elsewhere. Waiting up to 90 s to see whether it lives ..."
    assert set(read_claims(store)) == {"first"}


def test_a_training_continues_on_another_machine_when_the_claim_has_run_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    url, clock, said = str(tmp_path / "store"), [0.0], list[str]()
    store = Store.open(url)
    lost = elsewhere(start(config(url, run_id="first")))
    monkeypatch.setattr(claim_lease.time, "monotonic", lambda: clock[0])
    monkeypatch.setattr(claim_lease.time, "sleep", lambda seconds: clock.append(clock.pop() + seconds))
    for run_id in ("first", "second"):
        write_claim(store, lost)
        assert start(config(url, f"checkpoint.resume={url}", run_id=run_id), said.append).first_timeline == 1
    assert len(said) == 2 and 170 < clock[0] < 190, "each waits for the lease of 90 s"
    write_claim(store, lost)
    hours_ago = time.time() - 7200
    os.utime(tmp_path / "store" / lost.path, (hours_ago, hours_ago))
    start(config(url))  # without a wait


def test_a_run_that_was_away_finds_that_its_store_was_taken(tmp_path: Path) -> None:
    url = str(tmp_path / "store")
    store = Store.open(url)
    first = start(config(url, run_id="first"))
    write_claim(store, first)
    assert renew(store, "first", 0) and read_claims(store)["first"].renewals == 1
    for taker in ("second", "first"):
        write_claim(store, dataclasses.replace(first, run=taker, first_timeline=1))
        assert not renew(store, "first", 0)
    assert renew(store, "first", 1)


def elsewhere(claim: RunClaim) -> RunClaim:
    """Return the claim as a driver on another machine would have written it."""
    return dataclasses.replace(claim, machine="elsewhere", process_table="other")


def test_of_two_runs_that_start_at_the_same_moment_at_least_one_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    url = str(tmp_path / "store")
    other = start(config(url, run_id="other"))

    def write_both(store: Store, claim: RunClaim) -> None:
        write_claim(store, other)
        write_claim(store, claim)

    monkeypatch.setattr(store_claim, "write_claim", write_both)
    with pytest.raises(ConfigError, match="run other starts at this moment with the same folder"):
        start(config(url))
    assert set(read_claims(Store.open(url))) == {"other"}


def test_sites_of_an_invited_run_begin_with_the_same_timeline(tmp_path: Path) -> None:
    """The second site starts when the first one has saved a checkpoint already."""
    url = str(tmp_path / "store")
    invited = ["mesh.invitation_dir=/invitation"]
    with claimed_store(config(url, *invited, run_id="a-run"), pytest.fail):
        save(Store.open(url), CheckpointId(0, 20))
        late = config(url, *invited, run_id="a-run")
        assert late.checkpoint.first_timeline == 0
        assert start(late).first_timeline == 0


@pytest.mark.parametrize("lives", [True, False])
def test_a_site_that_restarts_rejoins_its_run_as_long_as_others_go_on(tmp_path: Path, monkeypatch, lives: bool) -> None:
    url = str(tmp_path / "store")
    monkeypatch.setattr("orchestrator.run.checkpoints.resume.has_run_out", lambda *given: not lives)

    def begins() -> tuple[CheckpointId | None, int]:
        site = config(url, "mesh.invitation_dir=/invitation", f"checkpoint.resume={url}", run_id="a-run")
        return site.checkpoint.resumed, start(site).first_timeline

    assert begins() == (None, 0)
    save(Store.open(url), CheckpointId(0, 10))
    assert begins() == ((None, 0) if lives else (CheckpointId(0, 10), 1))
    monkeypatch.setattr("orchestrator.run.checkpoints.resume.has_run_out", lambda *given: True)
    assert begins() == (CheckpointId(0, 10), 1)
    save(Store.open(url), CheckpointId(1, 20))
    monkeypatch.setattr("orchestrator.run.checkpoints.resume.has_run_out", lambda *given: not lives)
    assert begins() == ((CheckpointId(0, 10), 1) if lives else (CheckpointId(1, 20), 2))


def test_an_invited_run_that_has_resumed_does_not_begin_again_over_its_checkpoints(tmp_path: Path, monkeypatch) -> None:
    url, invited = str(tmp_path / "store"), "mesh.invitation_dir=/invitation"
    monkeypatch.setattr("orchestrator.run.checkpoints.resume.has_run_out", lambda *given: True)
    for commit in (10, 20):
        save(Store.open(url), CheckpointId(0, commit))
    resumes = [[invited, f"checkpoint.resume={url}", f"checkpoint.resume_commit={commit}"] for commit in (20, 20, 10)]
    assert [start(config(url, *settings)).first_timeline for settings in resumes] == [1, 1, 2]
    with pytest.raises(ConfigError, match=r"has resumed from a checkpoint\. To rejoin or continue it, set checkpoint"):
        start(config(url, invited))


def test_a_disk_without_room_for_one_checkpoint_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The smallest preset has 1.5 million parameters, which take 4 bytes each, and AdamW's averages 8."""
    monkeypatch.setattr(Store, "free_bytes", lambda self: 10_000_000)
    with pytest.raises(ConfigError, match=r"a checkpoint takes 18.* MB, but its disk has only 10.* MB left\. Choose"):
        start(config(str(tmp_path)))
    with pytest.raises(ConfigError, match=r"a checkpoint takes 24.* MB"):  # the outer momentum takes 4 more
        start(config(str(tmp_path), "averaging.interval=4"))
    said: list[str] = []
    start(config(str(tmp_path), "optimizer.name=sgd"), said.append)
    assert ["room for 4 checkpoints" in text for text in said] == [True]


def test_a_store_that_deletes_nothing_can_hold_checkpoints(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(store: Store, paths: object) -> None:
        raise StoreError("deleting is not allowed.")

    monkeypatch.setattr(Store, "delete", refuse)
    for run_id in ("first", "second"):
        with claimed_store(config(str(tmp_path), run_id=run_id), pytest.fail):
            assert run_id in read_claims(Store.open(str(tmp_path)))


@pytest.mark.slow
def test_a_store_that_cannot_be_written_is_refused(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(ConfigError, match=r"^checkpoint\.url=.*/file/below cannot hold checkpoints: writing .* failed"):
        start(config(f"{tmp_path}/file/below"))
