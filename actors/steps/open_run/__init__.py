"""What a run needs if strangers contribute. `policy.py` attaches it. See docs/internals/faults.md.

- `trust/` bounds what contributors say about themselves, and judges what they say about others.
- `flowing/` has rounds of asynchronous local SGD, in which nobody waits for a contributor.

The record of faults is part of the core, since any run suspends a member whose values are not finite. Commits carry up
to 64 of its entries, which thus outlast leaders. Only the record suspends. The other memories steer work, and none of
them is stored:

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

The admission server separately counts the rounds in which a machine earns no credit, and stores that count.
"""
