"""Checks of work: replicas compute a sample of each other's passes again. See docs/internals/checking_work.md.

They find a faulty GPU as well as a cheater, so every run has them unless it sets `consensus.check_share=0`.

A check has four steps. In tests/actors/steps/traces/09_wrong_work.txt, Amy sends noise, and Bob is her neighbour.

1. A replica signs the hashes of each pass's inputs and result, so it cannot deny them later (`records.py`).
2. Its neighbour on the route, the *witness*, secretly chooses which passes are checked, and by which random projections
   the results are compared (`witness.py`). It also chooses those that look unusual (`usual_values.py`).
3. Another replica of the same stage, the *twin*, computes the pass again (`twin.py`). If the results differ, a second
   twin decides. `shared/verdict.py` has the tolerances.
4. Two twins that agree with each other convict the replica (`convictions.py`). With `consensus.liars` above 1, more
   have to agree. In an open run, one has to be a founder, and only founders convict a founder. The voters check the
   evidence, as `tessera verify` does later. A difference without such a proof is only reported (`disputes.py`).

After a conviction, all stages discard the current exact step or round. A flowing round loses only the convicted
member's work.

A weight gradient cannot be computed again that cheaply. So only the size of each replica's part of the average is
checked (`part_sizes.py`), and a replica whose parts keep being wrong is convicted too (`part_accusations.py`).

The checks have these limits:

- The direction of a weight gradient is not checked. If a cheater knew the projection while it accumulates the gradient,
  it could match it. And a projection that is chosen afterwards could be checked only by computing the cheater's whole
  step or round again. Sums of the right size but a wrong direction are found only in flowing rounds.
- Only a pass with equal weights can convict, because honest replicas drift far apart within a round when the loss is
  low. A member that begins to cheat within a round can therefore be convicted only in a later round's first step, and
  the spoiled round may be committed.
- A replica that blames its neighbours, or claims local steps that it cannot have taken, is reported but not convicted.
- In a stage that averages on a grid, false sums of any size go unnoticed once two replicas have dropped out of the
  step.
"""

HOOK_MODULES = (
    "actors.steps.checks.message_hooks",
    "actors.steps.checks.step_hooks",
)
