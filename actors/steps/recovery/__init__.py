"""How a run outlasts its members: it saves states, transfers them to newcomers, and changes its view.

- Saving: `checkpoint_saver.py` writes to the store, and `local_snapshots.py` to the member's own disk.
- Transfer: `fetcher.py` gets a stage's state from the `provider.py` of other replicas.
- Changes of view: `view_change.py` admits, moves and removes members. `lost_stage.py` waits for a stage that has no
  member left, and `rollback.py` then returns to an earlier commit.

In an open run, *founders* are the trusted members, and *contributors* the others. A *holder* is a founder that keeps a
stage's state. A contributor asks its stage's holders and some other contributors, and takes only chunks with the hashes
that a founder has offered. Holders keep the newest two to eight averages, so a member that has missed only those does
not need the whole state.

If the parameters of replicas differ and there is no majority, the run returns to earlier snapshots, since replaying
would need every average since then. If that does not help, `train.on_stage_lost` decides, or one replica is believed,
with a warning.

Progress restarts a wait for work. A restore also gets a second for each 25 MB of its stage's memory. Shards that miss a
deadline are replaced, and the new ones get twice the time.

A founder of a run with holders fetches only from founders. The only replica of a stage with over two million parameters
hashes them only for a joiner, so its `hashes` in a report are empty.

A spare (`layout.spares`) takes part in averages, but trains only when no other replica of its stage can. It costs up to
one replica's averaging traffic, because it must have each average at once.

Unless `layout.rebalance=false`, the leader moves one replica at a time to the slowest stage, if that promises enough
speed. A move respects the replica's memory and share. `rebalance.py` has the thresholds.

A stage is lost when none of its members has the commit or a snapshot of it. With holders, only founders count. Frozen
or cut-off members are waited for until they are declared dead.

In an open run without holders, the only founder of a stage has to fetch it from contributors after a restart, and they
can give it false weights. If they withhold it, the run returns to its last checkpoint.

By default a newcomer gets the slowest stage. So a person with two tickets can use the second one when the stage that
she lacks is the slowest.

Contributors do not count for the majority that decides whose parameters are right.
"""
