"""What a leader knows of a step and decides about it: reports, plans, averaging, the proposed commit.

Only a later plan changes a route, so senders never contradict each other. Above nine members, each gets only the routes
that pass it and its part of the order to average, and a new leader merges their routes. Heartbeats name the leader's
last order, so that a member that has missed it can ask again.

With local steps, a plan has one step's microbatches and the losses so far, so a new leader can continue the round.
Rerouting can cost a replica its round. The leader therefore waits for a late replica as long as the round's work has
taken, and for one that is cut off at most one minimum timeout. Repeated microbatches join the step that a replica has
open; a spare goes through them step by step. After a repeat, the codec `transform` learns nothing from that round,
because the two sides of a boundary may have counted different messages.

With `train.keep_best` or `train.patience`, each decision also names the lowest validation loss, its checkpoint, and the
commit at which the run ends early. Voters check that against the step's record. The leader waits, with a deadline, for
a checkpoint that would be the best. The last manifest waits for the last validation, so that it can name the best
checkpoint.
"""
