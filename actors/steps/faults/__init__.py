"""What members cost a run, and what is believed about them. See docs/internals/faults.md.

`judge.py` decides which statements about others count, and enters faults. `reachability.py` applies its rule to reports
of broken links. `keeper.py` carries the record from round to round and from leader to leader, and `suspensions.py`
reads it for the door and for people.

The record itself is shared state: `core/fault_kinds.py` lists the faults, `core/fault_record.py` turns repeated ones
into suspensions, and `core/statements.py` keeps what waits for a second witness.

Commits carry up to 64 entries of the record, which thus outlast leaders. Only the record
suspends. The other memories steer work, and none of them is stored:

- `FaultRecord` has faults, suspensions, and whose values were not finite, for 20 rounds after the last fault or
  suspension.
- `Statements` has what waits for a second witness, for four rounds.
- `Glitches` has reports of values that are not finite, for a round. A founder's stay until its stage's work is
  committed.
- `MemberReports.excluded` and `Reachability` have who is left out and who was asked about a link, for one leader's
  slot.
- `Disruptions` counts how often a member has forced a new plan in a step.
- `LedRound.stalls` has who has held up the average of a flowing round.
- `Standings` has each member's share of work and who stands by, until it delivers or the leader changes.
- `ClaimMemory` has measured speeds and validation losses, until the member has gone. A new leader measures anew.

The door separately counts the rounds in which a machine earns no credit, and stores that count.
"""
