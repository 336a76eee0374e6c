"""What a run reports when the nodes of its Ray cluster come and go."""

from __future__ import annotations

from actors.run_events.base import RunEvent, Severity, event


@event("node", Severity.INFO)
class NodeEnding(RunEvent):
    """A participant is warned that its node will go."""

    warned: str
    why: str
    notice_s: int
    template = "{warned} has {notice_s} s to hand over its work: {why}"


@event("node", Severity.WARNING)
class ParticipantSilent(RunEvent):
    """The others have given up on a participant. Ray takes longer to judge its node."""

    silent: str
    node: str
    template = "{silent} on node {node} no longer answers. The run has given up on it"


@event("node", Severity.WARNING)
class NodeLost(RunEvent):
    """Ray has declared a node dead, on which the run had participants."""

    node: str
    participants: tuple[str, ...]
    template = "Ray has declared node {node} dead. The run has lost {participants} with it"


@event("lost", Severity.WARNING)
class ParticipantFailed(RunEvent):
    """A participant has ended with an error. The run goes on if it has other replicas."""

    failed: str
    reason: str
    template = "{failed} has failed: {reason}"


@event("node", Severity.WARNING)
class NodeSick(RunEvent):
    """A node lives, but cannot work well."""

    node: str
    trouble: str
    participants: tuple[str, ...]
    template = "node {node} is unfit: {trouble}. {participants} will leave it as soon as another node has taken over"


@event("node", Severity.WARNING)
class ReplacingIsFutile(RunEvent):
    """The cause of a node's trouble is probably a shared folder, the store, the model or the kind of node."""

    trouble: str
    template = "a node is unfit: {trouble}. It is not replaced, since other nodes fare no better"


@event("node", Severity.INFO)
class NodeTaken(RunEvent):
    """The driver starts a further participant."""

    newcomer: str
    node: str
    template = "starting {newcomer} on node {node}"


@event("room", Severity.INFO)
class RunningSmaller(RunEvent):
    """The run has fewer participants than it wants, and the cluster has no room for more."""

    lacking: int
    wanted: int
    needs: str
    template = "the Ray cluster has no room yet for {lacking} of {wanted} participants. Each needs {needs} on one node"


@event("room", Severity.WARNING)
class FewerStages(RunEvent):
    """The cluster has too few nodes for the user's layout, and waiting for them would cost more than a smaller one."""

    stages: int
    wanted: int

    @property
    def sentence(self) -> str:
        stages = "1 stage" if self.stages == 1 else f"{self.stages} stages"
        return f"for lack of nodes, the model is in {stages} instead of {self.wanted}, until further nodes come"


@event("room", Severity.INFO)
class StagesRestored(RunEvent):
    """A run that had fewer stages returns to the user's layout."""

    stages: int
    template = "the run returns to its {stages} stages"


@event("room", Severity.WARNING)
class StagesKept(RunEvent):
    """The cluster has too few nodes for the run's stages, and no smaller layout is possible."""

    why: str
    template = "the run has to wait for nodes, and cannot go on in fewer stages: {why}"


@event("node")
class GoingOnWithout(RunEvent):
    """The run has lost its quorum, and the driver has signed the removal of the lost voters."""

    participants: tuple[str, ...]
    template = "the run goes on without {participants}"


@event("restart", Severity.WARNING)
class RunRestarted(RunEvent):
    """The participants cannot continue by themselves, so the driver starts the run again."""

    why: str
    commit: int
    """The commit from which it continues."""
    steps_lost: int
    participants: tuple[str, ...] = ()
    """The participants that have ended."""

    @property
    def sentence(self) -> str:
        start = f"the checkpoint of step {self.commit}" if self.commit else "its beginning"
        steps = "1 step is" if self.steps_lost == 1 else f"{self.steps_lost} steps are"
        cost = f"{steps} trained again" if self.steps_lost else "no step is lost"
        return f"{self.why}. The run starts again from {start}; {cost}"
