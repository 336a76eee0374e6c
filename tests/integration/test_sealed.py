"""Sealed runs of whole participants: resumes, rollbacks, guests, and what trustees refuse."""

from __future__ import annotations

import shutil
from dataclasses import replace
from pathlib import Path

import fsspec
import pytest

from actors.participant.packed_decisions import packed, unpacked
from actors.sealing.stored_proofs import StoredProof
from actors.steps.consensus.decision import Decision
from checkpoint import mailbox
from checkpoint.catalog import newest_good
from checkpoint.format.names import CheckpointId
from checkpoint.load import load_manifest
from checkpoint.mailbox import PROOF
from checkpoint.sealing.format.keys import PrivateKey
from checkpoint.sealing.requests import KeyAnswer, KeyRequest
from orchestrator.testing.stub_crypto import StubCrypto, credential_of
from orchestrator.trustees import actions
from orchestrator.trustees.service import Trustee
from orchestrator.trustees.stored_runs import StoredRuns
from tests.integration.helpers import assert_trained, committed, event_texts, of_stage, voters
from tests.integration.sealed_world import AddOnly, Training
from tests.worlds.runtime.world import RuntimeWorld

pytestmark = pytest.mark.slow


@pytest.fixture
def trained(tmp_path: Path) -> Training:
    """With the checkpoints of commit 2 and 4, of two stages."""
    training = Training(tmp_path, str(tmp_path / "store"))
    with training.world([2, 2], train={"steps": 4}) as world:
        world.settle(600)
    return training


def assert_resumed(world: RuntimeWorld, first: int) -> None:
    world.settle(600)
    losses = [world.invariants.steps[step].loss for step in range(first, world.spec.train.steps)]
    assert losses == pytest.approx(world.reference.losses[first:], rel=1e-5)


def failure(world: RuntimeWorld) -> str:
    world.may_end = True
    world.until(lambda: any(home.runtime and home.runtime.failure for home in world.up()), 200, "the end")
    return next(home.runtime.failure for home in world.up() if home.runtime.failure)


def test_two_of_three_trustees_resume_a_run_on_its_layout_and_on_another_one(trained: Training) -> None:
    for layout, numbers, first in (([1, 1], (0, 1), 4), ([1, 1, 1, 1], (1, 2), 6)):
        with trained.world(layout, train={"steps": first + 2}) as world:
            trained.serve(world, *numbers)
            assert_resumed(world, first)
    given = sorted(line.split(" the key shares of ")[1].split() for line in trained.said if "run-2" in line)
    assert [words[1] for words in given] == list("00112233")
    percents = [int(words[4].rstrip("%")) for words in given]
    assert sum(percents) == pytest.approx(200, abs=4), "each trustee gives each layer once; the lines round"


def test_an_open_run_rolls_back_and_resumes_with_proofs_that_are_only_heads(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(Decision, "travels_whole", lambda decision, few=0: len(decision.roster) <= few)
    training = Training(tmp_path, str(tmp_path / "store"))
    train = {"steps": 8, "on_stage_lost": "rollback", "local_snapshot_interval": 0}
    with training.world([1, 1, 1], train=train, reserved=[-1]) as world:
        training.serve(world, 0, 1)
        committed(world, 5)
        world.crash(world.named("s0r0"), machine=True)
        world.restart(world.named("s0r0"), memory=False)
        world.settle(600)
    requests = map(KeyRequest.parse, mailbox.contents(training.store, mailbox.REQUESTS))
    assert any(unpacked(request.decision, allows_head=True).decision.thin for request in requests)
    proofs = mailbox.contents(training.store, newest_good(training.store)[0].id.folder, PROOF)
    assert {StoredProof.parse(data, allows_head=True).proven.decision.members for data in proofs} == {()}
    with training.world([1, 1], train={"steps": 10}, reserved=[-1], first_timeline=2) as world:
        training.serve(world, 0, 1)
        assert_resumed(world, 8)


def test_a_resume_fails_and_says_why_unless_enough_trustees_agree_to_its_terms(trained: Training) -> None:
    stranger, longer = PrivateKey("stranger").public, {"steps": 6}
    for changes, policy, numbers, says in (
        (
            {"trustee_timeout_s": 30.0},
            {},
            (1,),
            "1 of the 2 needed trustees have given their key shares; no answer from a",
        ),
        ({}, {"owners": frozenset({stranger})}, (0, 1), "ada: it does not serve the runs of the owner"),
        ({"threshold": 1}, {}, (0, 1), "other trustees or a lower threshold"),
        ({"trustees": [str(stranger)]}, {}, (0, 1), "other trustees or a lower threshold"),
        ({"share": 1.0}, {}, (0, 1), "needs --max-share 1"),
    ):
        with trained.world([1, 1], train=longer, **changes) as world:
            trained.serve(world, *numbers, **policy)
            assert says in failure(world)
    with trained.world([2], train=longer, share=1.0, threshold=1) as world:
        trained.serve(world, 0, 1, max_share=1.0, allows_changes=True)
        assert_resumed(world, 4)
    assert trained.said.count("Warning: run run-6 lowers the threshold from 2 of 3 trustees to 1 of 3.") == 2


def test_a_manifest_that_the_run_has_not_named_is_not_opened(trained: Training) -> None:
    runs, (manifest, _) = StoredRuns(trained.store, trained.signatures), newest_good(trained.store)
    assert runs.doubt(manifest, str) is None
    trained.store.put(manifest.id.manifest, replace(manifest, created=1).to_bytes())
    with trained.world([1, 1], train={"steps": 6}) as world:
        trained.serve(world, 0, 1)
        assert "is not the manifest that decision" in failure(world)
        assert (0, 4) in [home.runtime.log.damaged_checkpoint for home in world.up()], "the driver takes the one before"
    later = replace(manifest, id=CheckpointId(0, 5))
    shutil.copytree(Path(trained.url, manifest.id.folder), Path(trained.url, later.id.folder))
    assert "is named by no decision of its run and signed by no member" in str(runs.doubt(later, str))
    assert runs.doubt(replace(later, run="../x", seal=replace(later.seal, run="../x")), str) is not None
    plain = replace(later, seal=None, version=2)
    assert "is not sealed for you" in str(runs.doubt(plain, lambda: manifest.seal.owner))


def test_the_checkpoint_of_a_stop_resumes_although_no_decision_follows_it(tmp_path: Path) -> None:
    training = Training(tmp_path, str(tmp_path / "store"))
    with training.world([1, 1], train={"steps": 9}, interval=100) as world:
        committed(world, 2)
        for home in world.up():
            home.inside(lambda home=home: home.runtime.stop("enough", save=True))
        failure(world)
        assert not any(decision.manifests for decision in world.invariants.decisions.values())
    with training.world([1, 1], train={"steps": 9}, interval=100) as world:
        training.serve(world, 0, 2)
        assert_resumed(world, world.spec.checkpoint.first_commit)


def test_guests_that_cannot_delete_outlive_the_founders_and_roll_back_a_lost_stage(tmp_path: Path, monkeypatch) -> None:
    fsspec.register_implementation("addonly", AddOnly, clobber=True)
    training, tickets = Training(tmp_path, f"addonly://{tmp_path.name}"), {}
    monkeypatch.setattr(StubCrypto, "ticket", lambda _, credential: tickets.get(credential, ""))
    train = {"steps": 26, "local_snapshot_interval": 0, "on_stage_lost": "rollback"}
    with training.world([1, 1], train=train, trustee_timeout_s=20.0, keep_last=1) as world:
        committed(world, 1)
        for number in range(3):
            tickets[credential_of(world.arrive(f"guest{number}").peer)] = f"group{number}/ticket"
        world.until(lambda: len(voters(world)) == 5, 300, "the guests")
        for name in ("s0r0", "s1r0"):
            world.named(name).inside(world.named(name).runtime.leave, "it has had enough")
        world.until(lambda: len(voters(world)) == 3, 300, "the founders to leave")
        committed(world, len(world.invariants.steps) + 4)
        written, _ = newest_good(training.store)
        assert all(part.writer.startswith("guest") for stage in written.stages for part in stage.parts)
        guests = [[home for home in of_stage(world, stage) if "guest" in home.name] for stage in (0, 1)]
        (alone,) = min(guests, key=len)
        world.crash(alone, machine=True)
        tickets[credential_of(world.arrive("newcomer").peer)] = "group9/ticket"
        training.serve(world, 0)
        waits = lambda: [text for text in event_texts(world, "trustees") if "no answer from bo, cy" in text]  # noqa: E731
        world.until(lambda: len(waits()) > 3, 600, "warnings, also after the first deadline")
        training.serve(world, 2)
        world.settle(1200)
        assert_trained(world)
        assert_forgeries_get_nothing(training, world, alone.peer)
    assert newest_good(training.store)[0].id == CheckpointId(1, 26)


def assert_forgeries_get_nothing(training: Training, world: RuntimeWorld, lost: str) -> None:
    """Participants repeat the request of the rollback with other contents."""
    requests = [KeyRequest.parse(data) for data in mailbox.contents(training.store, mailbox.REQUESTS)]
    honest, last = requests[0], load_manifest(training.store, CheckpointId(1, 26))
    proven = unpacked(honest.decision)
    moved = replace(proven.decision, assignments=proven.decision.assignments | {lost: (0, 1)})
    for forged, says in (
        (replace(honest, checkpoint=last.id, manifest=last.digest), "does not continue from this checkpoint"),
        (replace(honest, asker=world.named("s0r0").peer), "gives this participant no stage"),
        (replace(honest, decision=packed(replace(proven, decision=moved))), "lacks the proof"),
    ):
        request = forged.signed(StubCrypto(world._secrets, forged.asker).sign)
        mailbox.post(training.store, mailbox.REQUESTS, [("", request.to_bytes()), ("", b"junk")])
        training.trustee(1).answer_all()
        (answer,) = map(KeyAnswer.parse, mailbox.contents(training.store, mailbox.answers_folder(request.code)))
        assert says in answer.refusal and not answer.shares
    unsigned = replace(honest, reply_to=PrivateKey("thief").public)
    mailbox.post(training.store, mailbox.REQUESTS, [("", unsigned.to_bytes())])
    training.trustee(1).answer_all()
    assert not mailbox.listed(training.store, mailbox.answers_folder(unsigned.code))


def test_a_trustee_remembers_across_runs_and_restarts_what_a_key_has_got(trained: Training) -> None:
    world = trained.world([1, 1], train={"steps": 6})
    with world:
        with trained.keys[0].given(newest_good(trained.store)[0].seal) as given:
            given.add(world.named("s0r0").peer, "", [4, 5])
        trained.serve(world, 0, 1)
        world.until(lambda: any("ada refuses" in line for line in trained.said), 100, "a refusal")
        assert "this participant would have held" in "".join(trained.said)
    with trained.keys[1].given(newest_good(trained.store)[0].seal) as given:
        assert given.of(world.named("s0r0").peer) == {0, 1, 2}


def test_where_voters_may_lie_a_manifest_is_named_once_the_store_shows_it(tmp_path: Path) -> None:
    training, train = Training(tmp_path, str(tmp_path / "store")), {"on_stage_lost": "rollback", "steps": 8}
    with training.world([2, 2, 2], train=train | {"local_snapshot_interval": 0}, liars=1, interval=3) as world:
        training.serve(world, 0, 1)
        world.until(lambda: any(one.manifests for one in world.invariants.decisions.values()), 300, "a named manifest")
        for name in ("s1r0", "s1r1"):
            world.crash(world.named(name))
            world.kernel.after(2.0, world.restart, world.named(name))
        world.settle(1200)
        assert_trained(world)
    assert newest_good(training.store)[0].id == CheckpointId(1, 8)


def test_a_trustee_answers_by_files_and_also_a_request_that_precedes_its_manifest(trained: Training, tmp_path) -> None:
    with trained.world([1, 1], train={"steps": 6}) as world:
        world.run(10)
        assert actions.write_requests(trained.store, tmp_path / "asked") == 2
        trained.serve(world)  # nobody answers in the store
        for number in (0, 1):
            store = actions.read_requests(tmp_path / "asked")
            manifest, _ = newest_good(trained.store)
            usual = trained.trustee(number)
            trustee = Trustee(usual._folder, StoredRuns(store, trained.signatures), usual._policy, print)
            store.delete([manifest.id.manifest])
            trustee.answer_all()
            assert actions.write_answers(store, tmp_path / f"early-{number}") == 0
            store.put(manifest.id.manifest, manifest.to_bytes())
            trustee.answer_all()
            answers = tmp_path / f"answers-{number}"
            assert actions.write_answers(store, answers) == 2
            actions.post_answers(answers, trained.store)
        assert_resumed(world, 4)
