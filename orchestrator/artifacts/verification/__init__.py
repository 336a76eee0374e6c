"""`tessera verify`: checks the decisions of a finished run, who has computed how much of it, and its report.

The file `decisions.jsonl` begins with the run's founders and settings, which the owner has signed. Each later decision
is signed by a quorum of those who were voters before it, not counting any that the owner has removed.

In a flowing round, the last stage signs whole routes, so a contributor's work is confirmed even if its neighbours were
lost.
"""
