"""Participants: their processes, shards, membership, step protocol and transport. Words: docs/glossary.md.

One training step, in the order in which to read it:

    steps/member/        the leader plans the step's microbatches, and proposes its commit
    steps/pipeline/      each stage runs its forward and backward passes, through `shards/`
    steps/averaging/     the replicas of a stage all-reduce their gradients
    steps/consensus/     Paxos decides the commit, and all apply the update

The protocols are pure state machines. `participant/runtime.py` gives them events, and executes their effects.

`inference/`, `club/` and `open_run/` are extensions, which the others never import: see `participant/extension.py`.
"""
