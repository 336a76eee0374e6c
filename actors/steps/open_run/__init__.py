"""What a run needs if strangers contribute. `policy.py` attaches it.

- `trust/` bounds what contributors say about themselves, and judges what they say about others.
- `holders/` has the rules of a run in which spares on CPUs keep the open stages.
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

The leader enters a contributor's faults, such as lost work, a missed deadline, an exclusion, or a refused claim. A
fault is *small* if it does not suspend by itself. After an outage of the lab or a change of leader, small faults do not
count for the rest of a flowing round. Values that are not finite have rules of their own. Apart from those, founders
are suspended only for holding up a flowing average, or for a false log.

A contributor is suspended by these rules. tests/actors/steps/traces/14_faulty_contributor.txt shows a case.

- If it has faults of any kind in two of 20 rounds: 7 rounds, unless a rule below applies.
- If it holds up a whole exact step, and returns nothing meanwhile: 7 rounds.
- If it returns next to nothing in a flowing round, or misses the deadline of its average: 1 round, and up to 64 more
  until its link helps. Its trial slices must also reach another replica, which is awaited for at most 7 rounds.
- If it has sent or reported a wrong average, as signed sums prove: 7 rounds.
- If it has clearly higher losses than its peers, or keeps spoiling its routes: 16 rounds.

Within 20 rounds of its return, one fault suspends it again, for at least 7 rounds. The time doubles, up to 1,024, with
one exception. A healthy machine can have a slow link or a busy GPU for a night. If it has only such faults, its first
32 suspensions are for at most nine rounds, plus any wait for its link.

A suspended contributor gets no work while others can compute its stage. It follows the commits, and works again by
itself. Its terminal and the run's page give the reason, and say what to check.

From 7 rounds on, the admission server offers its seat to others. The machine has to leave if another waits and no seat
is free, or if its suspension is longer than nine rounds. The admission server then refuses it at least until the time
is over.

If a machine earns no credit in four rounds, the admission server may also give its seat to one that waits.
"""

HOOK_MODULES = (
    "actors.steps.open_run.message_hooks",
    "actors.steps.open_run.step_hooks",
)
