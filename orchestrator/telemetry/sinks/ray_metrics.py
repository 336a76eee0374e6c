"""Gauges and counters through `ray.util.metrics`.

Ray's agent on the driver's node exports them to Prometheus with the prefix `ray_` and its own labels (`SessionName`,
`WorkerId` and so on). A counter keeps its name: `_total` is not added twice.
"""

from __future__ import annotations

import math
import sys
import time
from collections import Counter
from typing import Any

from actors.interface.status import Event, MeshStatus
from actors.steps.consensus.commit_record import CommitRecord, StepProfile
from orchestrator.telemetry.format.padding import padding_after
from orchestrator.telemetry.format.states import STATES, members_with_other_view
from orchestrator.telemetry.incidents.incident import Incident
from orchestrator.telemetry.profile.run_profile import time_shares

GAUGES: dict[str, tuple[str, tuple[str, ...]]] = {
    "tessera_loss": ("Training loss of the newest step, nats per token", ()),
    "tessera_validation_loss": ("Newest held-out loss, nats per token", ()),
    "tessera_learning_rate": ("Learning rate of the newest step", ()),
    "tessera_grad_norm": ("Global gradient norm before clipping", ()),
    "tessera_max_attention_logit": ("Largest attention logit of the newest step that has measured one", ()),
    "tessera_metric": ("Auxiliary loss, reported value or load of experts in the newest step", ("metric",)),
    "tessera_step_seconds": ("Duration of the newest step", ()),
    "tessera_last_commit_timestamp_seconds": ("Unix time of the newest commit; before the first, of the start", ()),
    "tessera_tokens_per_second": ("Trained tokens over the duration of the newest step", ()),
    "tessera_padding_share": ("Mean share of the trained tokens that are padding", ()),
    "tessera_participant_tokens_per_second": ("Measured speed of a participant's shards", ("participant", "stage")),
    "tessera_model_share": ("Parameters that a participant holds over all", ("participant", "stage")),
    "tessera_time_share": (
        "Share of a participant's time, by activity",
        ("participant", "stage", "activity"),
    ),
    "tessera_flops_per_second": (
        "Achieved FLOP/s of a participant's shards, waiting included",
        ("participant", "stage"),
    ),
    "tessera_mfu": ("Achieved FLOP/s over those that the devices reach at most", ("participant", "stage")),
    "tessera_peak_memory_bytes": ("Most memory that a participant's largest shard had", ("participant", "stage")),
    "tessera_participants": ("Active participants of a stage", ("stage",)),
    "tessera_members": ("Members by state, as the observer sees them", ("state",)),
    "tessera_lost_votes": ("Members of the committed view that cannot vote now", ()),
    "tessera_spare_votes": ("Votes that can still be lost before no step can be committed", ()),
    "tessera_view_mismatches": ("Members whose view hash differs from the observer's", ()),
    "tessera_beyond_cut": ("Members that became unreachable together, probably by a network partition", ()),
    "tessera_mesh_health": ("Local health score of the observer, 0 is best", ()),
}
COUNTERS: dict[str, tuple[str, tuple[str, ...]]] = {
    "tessera_tokens_total": ("Trained tokens, with padding", ()),
    "tessera_dropped_tokens_total": ("Planned tokens that flowing rounds have dropped", ()),
    "tessera_boundary_bytes_total": ("Bytes over a boundary, both directions", ("boundary",)),
    "tessera_averaging_bytes_total": ("Gradient slices between replicas, bytes", ()),
    "tessera_control_bytes_total": ("All other bytes between participants", ()),
    "tessera_participant_microbatches_total": ("Microbatches a participant counted", ("participant", "stage")),
}


class RayMetrics:
    """A run's numbers as Ray metrics, all tagged with the run. Does nothing while this process has no Ray."""

    def __init__(self, run_id: str) -> None:
        self._run = run_id
        self._committed_at = time.time()
        self._padding_share = 0.0
        self._stage: dict[str, str] = {}
        self._made: dict[str, Any] = {}

    def phase(self, text: str) -> None:
        """Export nothing."""

    def event(self, event: Event) -> None:
        """Note the share of padding, for the steps."""
        self._padding_share = padding_after(event, self._padding_share)

    def incident(self, incident: Incident) -> None:
        """Export nothing."""

    def close(self, outcome: str = "", failure: str = "") -> None:
        """Do nothing: metrics end with the process."""

    def commit(self, record: CommitRecord) -> None:
        """Export a committed step."""
        if not _ray_runs():
            return
        self._committed_at = time.time()
        speed = record.tokens / record.seconds if record.tokens and record.seconds > 0 else None
        self._set("tessera_loss", record.loss)
        self._set("tessera_validation_loss", record.validation_loss)
        self._set("tessera_learning_rate", record.lr if record.tokens else None)
        self._set("tessera_grad_norm", record.grad_norm)
        self._set("tessera_max_attention_logit", record.max_attention_logit)
        for name, value in record.metrics:
            self._set("tessera_metric", value, metric=name)
        self._set("tessera_step_seconds", record.seconds)
        self._set("tessera_tokens_per_second", speed)
        self._set("tessera_padding_share", self._padding_share)
        self._add("tessera_tokens_total", record.tokens)
        self._add("tessera_dropped_tokens_total", record.dropped_tokens)
        self._add("tessera_averaging_bytes_total", record.averaging_bytes)
        self._add("tessera_control_bytes_total", record.control_bytes)
        for boundary, sent in record.boundary_bytes.items():
            self._add("tessera_boundary_bytes_total", sent, boundary=str(boundary))
        for name, measured in record.throughput.items():
            self._set("tessera_participant_tokens_per_second", measured, **self._who(name))
        for name, indices in record.counted.items():
            self._add("tessera_participant_microbatches_total", len(indices), **self._who(name))

        for name, profile in record.profiles.items():
            self._profile(profile, **self._who(name))

    def _profile(self, profile: StepProfile, **who: str) -> None:
        for activity, share in time_shares(profile).items():
            self._set("tessera_time_share", share, **who, activity=activity)
        self._set("tessera_flops_per_second", profile.flops_per_s, **who)
        self._set("tessera_mfu", profile.mfu, **who)
        self._set("tessera_peak_memory_bytes", profile.peak_memory, **who)

    def status(self, status: MeshStatus) -> None:
        """Export the participants. Those that are dead count as holding and computing nothing."""
        if not _ray_runs():
            return
        active: Counter[int] = Counter()
        for member in status.participants:
            self._stage[member.name] = str(member.stage)
            dead = member.state == "dead"
            active[member.stage] += member.state == "active"
            self._set("tessera_model_share", 0.0 if dead else member.share, **self._who(member.name))
            if dead:
                self._set("tessera_participant_tokens_per_second", 0.0, **self._who(member.name))
        states = Counter(member.state for member in status.participants)
        for state in STATES:
            self._set("tessera_members", states[state], state=state)
        self._set("tessera_last_commit_timestamp_seconds", self._committed_at)
        lost = sum(bool(vote.lost) for vote in status.votes)
        self._set("tessera_lost_votes", lost)
        if status.votes:
            self._set("tessera_spare_votes", len(status.votes) - lost - status.quorum)
        self._set("tessera_view_mismatches", len(members_with_other_view(status)))
        self._set("tessera_beyond_cut", len(status.beyond))
        self._set("tessera_mesh_health", status.health)
        for stage, number in active.items():
            self._set("tessera_participants", number, stage=str(stage))

    def _who(self, name: str) -> dict[str, str]:
        """Return the tags that name a participant and its stage."""
        label = name.encode("ascii", "backslashreplace").decode()  # Ray takes no other letters
        return {"participant": label, "stage": self._stage.get(name, "")}

    def _set(self, name: str, value: float | None, **tags: str) -> None:
        if value is not None and math.isfinite(value):
            self._metric(name).set(value, {"run": self._run, **tags})

    def _add(self, name: str, value: float, **tags: str) -> None:
        if value > 0:
            self._metric(name).inc(value, {"run": self._run, **tags})

    def _metric(self, name: str) -> Any:
        if name not in self._made:
            from ray.util import metrics

            kind = metrics.Gauge if name in GAUGES else metrics.Counter
            description, tags = GAUGES[name] if name in GAUGES else COUNTERS[name]
            self._made[name] = kind(name, description=description, tag_keys=("run", *tags))
        return self._made[name]


def _ray_runs() -> bool:
    """Whether this process is connected to Ray. `ray` is not imported for this check."""
    ray = sys.modules.get("ray")
    return ray is not None and bool(ray.is_initialized())
