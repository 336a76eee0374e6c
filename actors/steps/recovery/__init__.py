"""How a run outlasts its members: it saves states, transfers them to newcomers, and changes its view.

- Saving: `checkpoint_saver.py` writes to the store, and `local_snapshots.py` to the member's own disk.
- Transfer: `fetcher.py` gets a stage's state from the `provider.py` of other replicas.
- Changes of view: `view_change.py` admits, moves and removes members. `lost_stage.py` waits for a stage that has no
  member left, and `rollback.py` then returns to an earlier commit.

A contributor asks its stage's holders and some other contributors, and takes only chunks with the hashes that a founder
has offered. Holders keep the newest two to eight averages, so a member that has missed only those does not need the
whole state.
"""
