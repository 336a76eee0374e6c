"""`tessera verify`: checks the decisions of a finished run, who has computed how much of it, and its report.

The file `decisions.jsonl` begins with the run's founders and settings, which the owner has signed. Each later decision
is signed by a quorum of those who were voters before it, not counting any that the owner has removed.

In a flowing round, the last stage signs whole routes, so a contributor's work is confirmed even if its neighbours were
lost.

A guest's file may have gaps. The command then has to trust the list of voters at its beginning and after each gap, and
cannot prove who the owner is. In a run of more than 32 members, such a file also cannot prove who has computed what.

Participants sign receipts for their microbatches, which name their neighbours. A member's work is thus *confirmed* by
other members, although two that collude can confirm work that neither did.
"""
