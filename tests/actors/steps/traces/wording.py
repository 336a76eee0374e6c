"""One short line for each message and effect of the step protocol. A message keeps the name of its class."""

from __future__ import annotations

from collections.abc import Iterable
from string import ascii_uppercase
from typing import Any

from actors.steps.averaging.messages import AllReducePhase, GradientSlice
from actors.steps.checks import messages as checks
from actors.steps.consensus import leader_messages as orders
from actors.steps.consensus import membership_messages as membership
from actors.steps.consensus import messages as paxos
from actors.steps.consensus.decision import Decision, MemberReport
from actors.steps.consensus.planned_route import ORIGIN
from actors.steps.open_run.wire import messages as open_run
from actors.steps.open_run.wire.messages import LeftOut, SlicesLate
from actors.steps.pipeline import messages as pipeline
from actors.steps.recovery import checkpoint_messages as saving
from actors.steps.recovery import transfer_messages as transfer
from actors.steps.shared import effects
from actors.steps.shared.shard_jobs import Job, JobKind
from actors.steps.shared.step_state import StepContext
from actors.steps.shared.verdict import differs


def listed(items: Iterable[object], nothing: str = "none") -> str:
    return ", ".join(map(str, items)) or nothing


class Wording:
    """Words what one participant does.

    Args:
        context: its state, which numbers the members and the microbatches.
        names: peer id -> name.
        letters: stage and hash of an average -> the letter that stands for it. New ones are added.
    """

    def __init__(self, context: StepContext, names: dict[str, str], letters: dict[tuple[int, str], str]) -> None:
        self._context = context
        self._names = names
        self._letters = letters

    def _peers(self, peers: Iterable[str]) -> str:
        return listed(sorted(self._names[peer] for peer in peers))

    def _microbatches(self, indices: Iterable[int]) -> str:
        """A round numbers its microbatches through all of its steps."""
        return " ".join(f"#{index}" for index in sorted(indices)) or "nothing"

    def _average(self, stage: int, digest: str) -> str:
        return self._letters.setdefault((stage, digest), ascii_uppercase[len(self._letters) % 26])

    def message(self, message: Any) -> str:
        """A message of a kind that is not worded here has only its name."""
        for word in (self._work, self._averaging, self._agreement, self._membership, self._checkpoint, self._check):
            if details := word(message):
                return f"{type(message).__name__}: {details}"
        return type(message).__name__

    def _work(self, message: Any) -> str:
        match message:
            case orders.Plan():
                return self._plan(message)
            case pipeline.Forward(index=index, stage=0):
                return f"tokens of #{index}"
            case pipeline.Forward(index=index):
                return f"activations of #{index}"
            case pipeline.Backward(index=index):
                return f"gradient of #{index}"
            case pipeline.PipelineDone(index=index) | pipeline.MicrobatchDone(index=index):
                return f"#{index}"
            case pipeline.MicrobatchLate(index=index, peer=peer):
                return f"#{index} has not come back from {self._names[peer]}"
            case open_run.PassLog(is_void=True):
                return "my work of this round is void"
            case open_run.PassLog(forwards=forwards, counted=counted, is_closed=is_closed):
                news = {"forward": forwards, "counted": counted}
                parts = [f"{what} {self._microbatches(indices)}" for what, indices in news.items() if indices]
                return listed([*parts, "that is all"] if is_closed else parts, "nothing new")
            case pipeline.Glitched():
                return "I have computed a value that is not finite"
            case LeftOut(reason=reason):
                return reason
            case orders.ReportUpdate(report=report):
                return self._report(report)
        return ""

    def _plan(self, plan: orders.Plan) -> str:
        parts = []
        for index, row in sorted(plan.routes.train.items()):
            route = self._context.view.route(row[ORIGIN + 1 :][: self._context.setup.stages])
            parts.append(f"#{index} {'>'.join(self._names[peer] for peer in route)}")
        if plan.reset:
            parts.append(f"reset {self._peers(plan.reset)}")
        if plan.routes.flow is not None and plan.routes.flow.is_over:
            parts.append("the work is over")
        unit = "round from step" if self._context.setup.averaging.has_local_steps else "step"
        return f"{unit} {plan.step}, {listed(parts, 'no new routes')}"

    def _report(self, report: MemberReport) -> str:
        if report.commit < 0:
            return "has no parameters"
        text = f"has commit {report.commit}, counted {self._microbatches(report.counted)}"
        return f"{text}, cannot reach {self._peers(report.unreachable)}" if report.unreachable else text

    def _averaging(self, message: Any) -> str:
        match message:
            case orders.StartAveraging(work=work):
                shares = (f"{self._names[peer]} {self._microbatches(indices)}" for peer, indices in work.items())
                return listed(sorted(shares))
            case GradientSlice(phase=AllReducePhase.SCATTER, chunk=chunk):
                return f"my values of chunk {chunk}"
            case GradientSlice(chunk=chunk):
                return f"the sum of chunk {chunk}"
            case orders.ReadyToCommit(average_hash=digest) if digest:
                return f"holds average {self._average(self._context.me.stage, digest)}"
            case orders.AveragingStalled(missing=peers) | SlicesLate(late=peers):
                return f"waiting for {self._peers(peers)}"
        return ""

    def _agreement(self, message: Any) -> str:
        match message:
            case paxos.Prepare(slot=slot, ballot=ballot):
                return f"slot {slot}, ballot {ballot}"
            case paxos.Promise(accepted=None, report=report):
                return f"accepted nothing; {self._report(report)}"
            case paxos.Promise(accepted=accepted):
                return f"accepted at ballot {accepted.ballot}: {self._decision(accepted.decision)}"
            case paxos.Accept(slot=slot, ballot=ballot, decision=decision):
                return f"slot {slot}, ballot {ballot}: {self._decision(decision)}"
            case paxos.Accepted(slot=slot):
                return f"slot {slot}"
            case paxos.BallotRejected(ballot=ballot):
                return f"promised ballot {ballot}"
            case paxos.Decided(decision=decision, proof=proof):
                return f"slot {decision.slot}, signed by {len(proof.votes)} voters"
            case paxos.DecisionRequest(slot=slot):
                return f"anything after slot {slot}?"
        return ""

    def _decision(self, decision: Decision) -> str:
        parts = []
        if (record := decision.record) is not None:
            last = decision.step - 1
            steps = f"step {last}" if last == record.step else f"steps {record.step} to {last}"
            averages = (self._average(stage, digest) for stage, digest in sorted(decision.averages.items()))
            parts.append(f"commit {steps} with averages {listed(averages)}")
            for entry in record.faults:
                state = "suspended" if entry.is_suspended else "fault"
                parts.append(f"{state}: {self._peers([entry.peer])} ({entry.fault})")
        if decision.rollbacks != self._context.decision.rollbacks:
            parts.append(f"return to commit {decision.step}")
        before = self._context.view.peers
        after = decision.view.peers
        for verb, peers in (("admit", after - before), ("remove", before - after)):
            if peers:
                parts.append(f"{verb} {self._peers(peers)}")
        for peer, stages in decision.assignments.items():
            if stages != self._context.decision.assignments.get(peer):
                parts.append(f"give {self._names[peer]} stage {stages[-1]}")
        if convicted := set(decision.convicted) - set(self._context.decision.convicted):
            parts.append(f"convict {self._peers(convicted)}")
        return "; ".join(parts) or f"view {decision.view_number}"

    def _membership(self, message: Any) -> str:
        match message:
            case membership.AdmissionRequest(stage=stage, report=report):
                return f"stage {stage}, {self._report(report)}"
            case membership.StateAttestation(peer=peer, commit=commit):
                return f"{self._names[peer]} has the same commit {commit} as I"
            case transfer.StateRequest(commit=commit):
                return "I have nothing" if commit < 0 else f"I have commit {commit}"
            case transfer.StateOffer(part=part, commit=commit):
                return f"the {part} of commit {commit}"
            case transfer.ChunkRequest(chunk=chunk) | transfer.StateChunk(chunk=chunk):
                return f"chunk {chunk}"
        return ""

    def _checkpoint(self, message: Any) -> str:
        match message:
            case saving.PartWritten(commit=commit, part=part):
                return f"part {part + 1} of commit {commit}"
            case saving.StageComplete(commit=commit, stage=stage):
                return f"stage {stage} of commit {commit}"
            case saving.CheckpointAnnounced(commit=commit, failure=failure):
                return f"commit {commit} {'has failed: ' + failure if failure else 'exists'}"
        return ""

    def _check(self, message: Any) -> str:
        match message:
            case checks.CheckRequest(order=order):
                return f"compute {self._names[order.route.replicas[order.stage]]}'s pass of #{order.index} again"
            case checks.RecordRequest(order=order) | checks.Recorded(order=order):
                return f"#{order.index}"
            case checks.CheckResult(findings=findings):
                is_wrong = any(differs(answer, finding) for answer, finding in findings)
                return "my result differs" if is_wrong else "my result is within the tolerance"
            case checks.Accusation(evidence=evidence):
                return f"{self._peers(twin.twin for twin in evidence.twins)} contradict {self._names[evidence.peer]}"
            case checks.Dispute(peer=peer, others=others):
                return f"{self._names[peer]} against {self._peers(others)}"
        return ""

    def action(self, effect: Any) -> tuple[str, str] | None:
        """Return the kind and the wording of an effect on the shards, the disk or the log; None if it is routine."""
        match effect:
            case effects.Compute(job):
                return "Compute", self._job(job)
            case effects.Notify(event):
                return event.kind, f"logs `{event.kind}`: {event.sentence}"
            case effects.Recompute(index=index, perturbed=True):
                text = f"computes #{index} once more with noise, to see how much rounding can explain"
            case effects.Recompute(index=index):
                text = f"computes #{index} again, uncounted"
            case effects.InnerStep(step):
                text = f"takes inner step {step}"
            case effects.Discard():
                text = "discards its work since the last commit"
            case effects.ApplyUpdate(step=step, length=1):
                text = f"applies the average of step {step}"
            case effects.ApplyUpdate(step=step, length=length):
                text = f"takes the outer step for steps {step} to {step + length - 1}"
            case effects.ServeStage(stage):
                text = f"builds stage {stage}"
            case effects.LoadState(commit):
                text = f"loads the fetched state of commit {commit}"
            case effects.SaveSnapshot(commit=commit):
                text = f"writes a snapshot of commit {commit} to its disk"
            case effects.LoadSnapshot(commit=commit):
                text = f"loads its snapshot of commit {commit}"
            case effects.SavePart(commit=commit, part=part, parts=parts):
                text = f"writes part {part + 1}/{parts} of commit {commit} to the store"
            case effects.FinalizeStage(commit=commit):
                text = f"checks its stage's parts of commit {commit} in the store"
            case effects.CommitCheckpoint(commit=commit):
                text = f"writes the manifest of commit {commit}"
            case effects.FetchCheckpoint(commit=commit):
                text = f"loads its stage from the checkpoint of commit {commit}"
            case effects.Departed(reason) | effects.Failed(reason):
                text = f"ends: {reason}"
            case _:
                return None
        return type(effect).__name__, text

    def _job(self, job: Job) -> str:
        index = (job.step - self._context.step) * self._context.setup.num_microbatches + job.index
        passes = "forward and backward" if job.kind is JobKind.LOSS else job.kind
        return f"computes #{index} {passes}"
