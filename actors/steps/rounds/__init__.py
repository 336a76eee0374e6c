"""One round, at the leader and at each replica. A round is a single step, or several local steps as in DiLoCo.

The leader goes through `phases.py` with a `LedSlot`: its planner routes microbatches, `averages.py` orders the
averages, and `commit_proposal.py` makes the commit. A replica computes in `stage_worker.py`, and averages in
`replica_round.py`. `kind.py` lists what another kind of round can do differently. The core has only exact rounds
of one step, which lose no work. A death restarts every stage's average.
"""
