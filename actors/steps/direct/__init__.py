"""The step protocol's side of direct links, on which the ranks of one cluster exchange tensors themselves.

Steps are planned and decided as without them. Only a tensor's path differs, and the *transport*, that is the encrypted
links, is always there as a fallback:

- `link_keeper.py` forms the links beside the training, and knows which of them work.
- `handles.py` lets the shards fetch a tensor before the protocol sees the message that has its handle.
- `direct_round.py` lets a stage's replicas agree whether an average takes direct links or the transport.
- `lender.py` and `borrower.py` bring a newcomer's shards to the present commit.

`actors/shards/direct/` moves the bytes.

With a direct link, a message carries only a *handle*, with which the receiver's ranks pull the tensor from the
sender's. Replicas average over direct links only if each can pull from all the others. They prove equal bits by a
checksum that their devices compute.

A transfer that breaks or misses its deadline is aborted, and commits nothing. If the abort hangs, only that
participant's shards are rebuilt.
"""
