"""A random order in which the parts of the step protocol see hooks, which stays the same when parts come and go.

Many tests name a seed that shows a situation. A plain shuffle would give each seed another story with each new part.
"""

import random

from actors.steps.shared.part import Part

PLACES = (
    *("LargeMesh", "RosterTransfer", "DetailsTransfer", "Quorum", "CheckpointSaver", "DecisionLog", "Leader"),
    *(
        "LeaderElection",
        "SparseReport",
        "StageWorker",
        "MicrobatchOrigin",
        "PlanFollower",
        "StageState",
        "ReplicaRound",
    ),
    *("LocalSnapshots", "StateFetcher", "StateProvider", "Departure", "GoingAway", "PaxosAcceptor", "JoinerCheck"),
    *("AbsentVoters", "Records", "Convictions", "Disputes", "PartAccusations", "Witness", "Twin", "AwaitedLabs"),
    *("SparseStop", "WeightFetcher", "WeightProvider", "HoldingRecord", "EmptyStages", "", "Glitches", "FaultKeeper"),
    *("SettingChanges", "FlowMemory", "PauseSnapshots", "Handover", "Interruption", "CopiedVote"),
)
"""What is shuffled. The empty place is free for a new part."""
ALWAYS = ("", "FlowMemory")
"""These places are shuffled also in a run that has no such part."""
BESIDE = "FaultKeeper"
"""Parts without a place follow this one."""


def shuffle_parts(rng: random.Random, parts: list[Part]) -> None:
    """Reorder the parts of one participant."""
    names = [type(part).__name__ for part in parts]
    places = [name for name in PLACES if name in names or name in ALWAYS]
    rng.shuffle(places)
    parts.sort(key=lambda part: places.index(name if (name := type(part).__name__) in places else BESIDE))
