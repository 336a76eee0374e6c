"""The step protocol as a pure state machine: wires its parts together.

See docs/internals/step_protocol.md and docs/glossary.md.

To add a message:

1. Define it in the `messages.py` of its folder. Its base class in `actors/steps/consensus/schema.py` says when it is
   admitted.
2. Handle it in a part, with `@on_message`. Timers use `@on_timer`.
3. Say who may send it in `actors/steps/sender_rules.py`, and the shape of its tensors in `tensor_admission.py`.
   Say what each of its fields is about in `tests/worlds/field_subjects.py`.
4. A new operation of the shards is an effect (`actors/steps/shared/effects.py`) with an answer (`events.py` beside it).
   `actors/shards/shard.py` performs it, and `tests/worlds/steps/shards.py` in simulations.

A member cannot prove that a neighbour has sent a value that is not finite, so its report counts only until the next
commit, unless a founder reports a contributor. A contributor's report never counts against a founder, and gives no
strike in a flowing round.

In a club, a copy of a vote file counts as a lost vote: the others admit its member again as a new voter, and the
original folder has no vote from then on. If too few others are left for a quorum, the run waits until every voter is
present, and some copies get their votes back. Do not start their originals afterwards.

Before its first checkpoint, a run with `rollback` returns to snapshots or to its first step. It begins again only
within its first two checkpoint or snapshot intervals, and never when it fine-tunes all weights.

After the last update, a closing step validates the model and compares the hashes, so that this update is checked too.
"""
