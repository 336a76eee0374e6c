"""Which earlier runs count for a training whose labs have changed their cut."""

from __future__ import annotations

import io
from collections import Counter
from contextlib import closing
from dataclasses import replace
from functools import partial
from unittest import mock

import pytest
from rich.progress import Progress

from actors.steps.consensus.committee import founding_text
from actors.steps.consensus.decision import Decision
from actors.steps.consensus.proof import DecisionProofs, ProvenDecision
from actors.transport.security.identity import Owner
from orchestrator.audit.shares.shares import show_shares
from orchestrator.audit.shares.stored_runs import StoredRun
from orchestrator.audit.verification import progress
from orchestrator.audit.verification.cuts import ProvenTraining
from orchestrator.config.loading import shared_values
from orchestrator.config.run_config import RunConfig
from orchestrator.environment.output.console import PlainConsole
from orchestrator.ledger.cuts import cut_folder
from orchestrator.ledger.ledger_file import Ledger, LedgerFile
from orchestrator.ledger.proofs.proven_run import follow
from orchestrator.telemetry.records.eras import first_era
from orchestrator.telemetry.records.genesis import fingerprint
from tests.actors.steps.support.builders import commit_record
from tests.orchestrator.audit.verification.signed_run import COUNTED, SignedRun, Signing


class Cuts:
    """Writes the signed ledgers of runs with the same members."""

    def __init__(self, folder):
        self.first = SignedRun(folder / "keys")
        self.first.write()
        self.report = folder / "report"

    def write(self, timeline, resumed, steps, serve=None, rollback=None, host=None, former=()):
        """Return the folder of a run that continues a (timeline, commit). `rollback` is (step, commit)."""
        settings = self.first.genesis.settings
        start = {"first_timeline": timeline, "keepers": 2}
        if former:
            start["earlier_owners"] = [f"{fingerprint(owner.ca_pem.decode())}:{end}" for owner, end in former]
        if resumed is not None:
            start |= {"resume_timeline": resumed[0], "resume_commit": resumed[1], "resume_manifest": "hash"}
        elif timeline:
            start["is_restart"] = True
        changes = {"checkpoint": start, "layout": {"majority_cuts": True}, "serve": {"after_training": False}}
        changes["serve"] |= serve or {}
        settings = {**settings, **{section: settings.get(section, {}) | one for section, one in changes.items()}}
        genesis = replace(self.first.genesis, settings=settings)
        if host is not None:
            signature = host.sign(founding_text(genesis.run_id, genesis.view.members)).hex()
            genesis = replace(genesis, authority=host.ca_pem.decode(), signature=signature)
        members = tuple(replace(member, generation=1) for member in genesis.view.members)
        stages = {member.name: member.stage for member in members}
        decisions = [Decision(1, 1, members, steps[0])]
        rollbacks = ()
        for step in steps:
            if step != decisions[-1].step:
                rollbacks = (rollback,)
                decisions.append(Decision(len(decisions) + 1, 1, members, step, rollbacks=rollbacks))
            slot = len(decisions) + 1
            record = commit_record(step, counted=COUNTED, stages=stages, slot=slot, tokens=400, era=len(rollbacks))
            decisions.append(Decision(slot, 1, members, step + 1, record, rollbacks=rollbacks))
        signers = {
            key.peer_id: DecisionProofs(genesis.run_id, Signing(key), lambda message: False, genesis.config_hash)
            for key in self.first.keys.values()
        }
        folder = cut_folder(self.report, genesis)
        folder.mkdir(parents=True)
        with closing(LedgerFile(folder)) as ledger:
            ledger.begin(genesis)
            view = genesis.view
            for decision in decisions:
                votes = {peer: signer.sign(view, 0, decision) for peer, signer in signers.items()}
                ledger.add(ProvenDecision(decision, signers[members[0].peer_id].prove(view, 0, votes)))
                view = decision.view
        return folder

    def training(self, newest):
        ledger = Ledger(newest)
        return ProvenTraining(self.report, ledger.genesis, ledger, follow(ledger.genesis, ledger))


@pytest.fixture
def cuts(tmp_path):
    return Cuts(tmp_path)


def test_a_club_without_cuts_continues_a_version_with_the_default_settings_of_serving():
    config = RunConfig()
    store = replace(config.checkpoint, keepers=2, resume_manifest="ab" * 32, first_timeline=1)
    assert first_era(shared_values(replace(config, checkpoint=store))) == 0


@pytest.mark.parametrize("has_first_cut", [False, True])
def test_a_training_that_a_switch_has_begun_from_the_initial_weights_is_whole(cuts, has_first_cut):
    if has_first_cut:
        cuts.write(0, None, range(3))
    cuts.write(2, None, range(5))
    training = cuts.training(cuts.write(4, (2, 5), range(5, 8)))
    assert (training.run.problem, training.steps) == ("", 8)
    assert training.run.rollbacks == (0,) * has_first_cut


def test_steps_that_were_given_up_do_not_stand_in_for_those_of_a_missing_cut(cuts):
    cuts.write(0, None, range(5))
    newest = cuts.write(4, (2, 4), range(4, 6))
    run = cuts.training(newest).run
    assert run.has_gap and "step 4" in run.problem

    cuts.write(2, (0, 2), range(2, 4))
    training = cuts.training(newest)
    assert (training.run.problem, training.cuts, training.steps) == ("", 3, 6)


def test_no_cut_is_read_again_for_its_steps_and_a_log_shows_each_reading(cuts, capsys, monkeypatch):
    monkeypatch.setattr(progress, "LOGGED_DECISIONS", 1)
    cuts.write(0, None, range(5))
    ledger = Ledger(cuts.write(2, (0, 4), range(4, 6)))
    with progress.reading_progress() as shown:
        decisions = shown(ledger)
        training = ProvenTraining(cuts.report, ledger.genesis, decisions, follow(ledger.genesis, decisions), shown)
        assert (training.run.problem, training.steps, training.run.rollbacks) == ("", 6, (4,))
        assert not training.run.abridged
    said = capsys.readouterr()
    lines = Counter(said.err.splitlines())
    assert (lines["Checking the signatures of step 2 ..."], lines["Comparing and counting step 2 ..."]) == (1, 1)
    assert (lines["Checking the signatures of step 6 ..."], lines["Comparing and counting step 6 ..."]) == (1, 0)
    assert not said.out


def test_a_cut_continues_a_checkpoint_from_after_a_rollback(cuts):
    cuts.write(0, None, [0, 1, 2, 1, 2, 3], rollback=(3, 1))
    training = cuts.training(cuts.write(3, (1, 4), range(4, 6)))
    assert (training.run.problem, training.steps) == ("", 6)


def test_the_first_cut_counts_although_only_it_has_answered_with_an_earlier_version(cuts):
    cuts.write(0, None, range(2), serve={"while_training": True, "published": "t0000-c0000000009:ab"})
    training = cuts.training(cuts.write(2, (0, 2), range(2, 4)))
    assert (training.run.problem, training.steps) == ("", 4)


def test_the_cuts_of_another_host_count_only_if_the_members_have_named_that_host(cuts, tmp_path):
    successor, stranger = (Owner.create(tmp_path / name) for name in ("successor", "stranger"))
    cuts.write(0, None, range(2))
    training = cuts.training(cuts.write(2, (0, 2), range(2, 4), host=successor, former=[(cuts.first.owner, 2)]))
    assert (training.run.problem, training.steps) == ("", 4)

    run = cuts.training(cuts.write(1, (0, 2), range(2, 4), host=successor, former=[(stranger, 1)])).run
    assert run.has_gap


def test_a_former_host_cannot_write_the_history_after_its_time(cuts, tmp_path):
    cuts.write(3, (0, 0), range(6))
    newest = cuts.write(4, (3, 6), range(6, 8), host=Owner.create(tmp_path / "next"), former=[(cuts.first.owner, 2)])
    training = cuts.training(newest)
    assert training.run.has_gap and training.cuts == 1


def test_shares_look_at_each_cut_a_bounded_number_of_times_and_show_their_progress(cuts, monkeypatch):
    monkeypatch.setattr(progress, "PlainConsole", partial(PlainConsole, force_terminal=True))

    def looks(count):
        for cut in range(len(list(cuts.report.glob("cuts/*"))), count):
            newest = cuts.write(2 * cut, (2 * cut - 2, cut) if cut else None, [cut])
        terminal = PlainConsole(file=io.StringIO(), force_terminal=True)
        with (
            mock.patch.object(StoredRun, "setting", autospec=True, side_effect=StoredRun.setting) as setting,
            mock.patch.object(Progress, "update") as update,
        ):
            assert show_shares([str(newest), str(cuts.report)], terminal) == 0
        assert f"Checking the signatures of step {count}" in {
            one.kwargs.get("description") for one in update.mock_calls
        }
        assert "Nobody is credited" not in terminal.file.getvalue()
        return setting.call_count

    few, more, most = map(looks, (8, 16, 24))
    assert most - more < 1.1 * (more - few)  # a search among the cuts adds a logarithm
