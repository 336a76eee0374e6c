"""The step protocol as a pure state machine: wires its parts together.

See docs/internals/step_protocol.md and docs/glossary.md. `protocol.py` follows a step from its plan to its commit.

Each folder of the core imports only those above it:

- `consensus/`: decisions, messages and Paxos, as pure data and functions.
- `shared/`: the context of all parts, with events, effects, hooks and policies.
- `pipeline/`: microbatches on their routes.
- `averaging/`: the all-reduce, and its formats.
- `recovery/`: checkpoints, transfers of state, changes of view and rollbacks.
- `rounds/`: a round at the leader and at a replica.
- `direct/`: direct links, on which the ranks of one cluster exchange tensors themselves.
- `member/`: leading, following, voting and leaving.

The core never imports `checks/`, `club/`, `large_mesh/`, `local_steps/` and `open_run/`; see `extension.py`.

To add a message:

1. Define it among the messages of its folder. Its base class in `actors/steps/consensus/schema.py` says when it is
   admitted.
2. Handle it in a part, with `@on_message`. Timers use `@on_timer`.
3. Say who may send it in `actors/steps/sender_rules.py`, or in an extension's `message_hooks.py`. That also puts it
   on the wire. Say which tensors it may have in `tensor_admission.py`, and what each of its fields is about in
   `tests/worlds/field_subjects.py`.
4. A new operation of the shards is an effect (`actors/steps/shared/effects.py`) with an answer (`events.py` beside it).
   `actors/shards/shard.py` performs it, and `tests/worlds/steps/shards.py` in simulations.

A wait for work times out after ten times the longest recent one of its kind, but never before 20 s (40 s with `wan`).

A participant that leaves works until the next step begins, if its notice allows, which ends a small exact round early.
Outside a club, a stage's last replica or last founder waits for a successor, and so does the last member with the
corpus.

A member cannot prove that a neighbour has sent a value that is not finite, so its report counts only until the next
commit, unless a founder reports a contributor. A contributor's report never counts against a founder, and gives no
strike in a flowing round.

A restored vote file may lack the newest promises, so its voter could help to decide a step a second time. In a club, a
copy, restore or `chown` of that file therefore counts as a lost vote: the others admit its member again as a new voter,
and the original folder has no vote from then on. If too few others are left for a quorum, the run waits until every
voter is present, and some copies get their votes back. Do not start their originals afterwards.

A return to an earlier commit is a decision, so it is never half done. Before its first checkpoint, a run with
`rollback` returns to snapshots or to its first step. It begins again only within its first two checkpoint or snapshot
intervals, and never when it fine-tunes all weights.

After the last update, a closing step validates the model and compares the hashes, so that this update is checked too.

A member that receives a value that is not finite drops that microbatch and keeps its work, and a sender that keeps
doing so can be excluded. A member that computes three such values within 20 rounds is suspended for four rounds, unless
the run needs it. Each relapse doubles its time. A run has diverged once every reachable replica of a stage has computed
such a value three times, without a commit of that stage's work in between. In an open run only founders count, and they
first try again without contributors.

After a value that is not finite, the round's further passes test every layer, to find its origin.
"""
