"""Participants: their processes, shards, membership, step protocol and transport. Words: docs/glossary.md.

One training step, in the order in which to read it:

    steps/leadership/    the leader plans the step's microbatches, and proposes its commit
    steps/pipeline/      each stage runs its forward and backward passes, through `shards/`
    steps/averaging/     the replicas of a stage all-reduce their gradients
    steps/consensus/     Paxos decides the commit, and all apply the update

One served token: `participant/gateway_socket.py` takes the request, `serving/entry.py` chooses a replica of each stage,
and `serving/replica.py` batches it for the shard. The last stage samples the token, and sends it to the first.

The protocols are pure state machines. `participant/runtime.py` gives them events, and executes their effects.
"""
