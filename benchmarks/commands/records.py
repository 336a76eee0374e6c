"""`verify` and `shares` on the signed records of labs that switch their cut every few hundred steps."""

from __future__ import annotations

import argparse
from dataclasses import replace
from pathlib import Path

from actors.steps.consensus.decision import Decision
from actors.steps.consensus.proof import DecisionProofs, ProvenDecision
from actors.steps.consensus.receipts import seen_work
from benchmarks.commands.terminal import SIZES, terminal
from benchmarks.labs.history import CUT_STEPS
from orchestrator.config.loading import as_dict
from orchestrator.telemetry.report.report import Report
from orchestrator.telemetry.sinks.recorder import Recorder
from tests.actors.steps.support.builders import commit_record
from tests.orchestrator.audit.verification.signed_run import SignedRun, Signing

STEPS = (500, 5_000)
MICROBATCHES = 256
"""As in the shipped config of the labs."""
ROUTES = ("AC", "BD")
"""The members that the even and the odd microbatches pass."""


def write_training(folder: Path, steps: int, cut_steps: int = CUT_STEPS) -> Path:
    """Return the folder of a report whose every step has the votes and the receipts of four members."""
    run = SignedRun(folder / "keys")
    run.write()
    members = tuple(replace(member, generation=1) for member in run.genesis.view.members)
    stages = {member.name: member.stage for member in members}
    counted = {name: list(range(number, MICROBATCHES, 2)) for number, route in enumerate(ROUTES) for name in route}
    routes = {index: [run.keys[name].peer_id for name in ROUTES[index % 2]] for index in range(MICROBATCHES)}
    seen = [seen_work(one.peer_id, one.stage, {index: routes[index] for index in counted[one.name]}) for one in members]
    output = folder / "outputs" / run.run_id
    report = Report(run.run_id, config=as_dict(run.config))
    recorder = Recorder(report, output)
    for cut, first in enumerate(range(0, steps, cut_steps)):
        start: dict[str, object] = {"first_timeline": 2 * cut, "keepers": 2}
        if cut:
            start |= {"resume_timeline": 2 * cut - 2, "resume_commit": first, "resume_manifest": "hash"}
        settings = dict(run.genesis.settings)
        settings["checkpoint"] = settings["checkpoint"] | start
        settings["layout"] = settings["layout"] | {"majority_cuts": True}
        genesis = replace(run.genesis, settings=settings)
        report.restarted(settings)
        recorder.restarted()
        recorder.begin(genesis)
        signers = [
            DecisionProofs(run.run_id, Signing(run.keys[member.name]), lambda message: False, genesis.config_hash)
            for member in members
        ]
        decisions = [Decision(1, 1, members, first)]
        for slot, step in enumerate(range(first, min(steps, first + cut_steps)), 2):
            record = commit_record(step, counted=counted, stages=stages, slot=slot, tokens=128 * MICROBATCHES, view=1)
            decision = Decision(slot, 1, members, step + 1, record)
            receipts = {number: signer.confirm(slot, seen[number]) for number, signer in enumerate(signers)}
            decisions.append(replace(decision, receipts=receipts))
            report.add_commit(replace(record, era=report.first_era))
        view = genesis.view
        for decision in decisions:
            votes = {one.peer_id: signer.sign(view, 0, decision) for one, signer in zip(members, signers, strict=True)}
            recorder.decided(ProvenDecision(decision, signers[0].prove(view, 0, votes)))
            view = decision.view
    recorder.close()
    report.write(output)
    return output


def measure(folder: Path, options: argparse.Namespace) -> dict[str, float]:
    """Return the times."""
    with terminal(folder, "records", options) as shell:
        for size, steps in zip(SIZES, STEPS, strict=True):
            output = str(write_training(folder / size, steps))
            shell.repeat(["verify", output], size)
            shell.repeat(["shares", output], size)
    return shell.figures
