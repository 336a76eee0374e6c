"""Checkpoints on the members' own disks: which member keeps which file, and how it gets there.

A stage's data is kept by different people or nodes, its *keepers*. By default there are two: the writer, and the next
member that has room. The manifest is written only once all keepers have their copies.

In a club without `checkpoint.url`, each member has a folder, `kept.checkpoints`. Members copy sealed files among these
in the background, within their limits of traffic. If a keeper stays away for ten minutes, another member with room
copies its parts of the newest checkpoint.

Members delete older checkpoints only once a newer one is whole. A keeper reads its files regularly, and fetches damaged
ones again. If the run has to load a checkpoint that is not whole, it waits for up to ten minutes and then returns to
the newest whole one, if any.

On a Ray cluster:

- The keepers are two nodes, if there are two. A lost one is replaced within seconds, and one that leaves first hands
  over its files.
- A node writes to `checkpoints/` in its state folder. Nodes that see the driver's folder write to `.nodes/` in there,
  and count as one keeper.
- An actor on the driver's node, which outlives the driver, copies each checkpoint into that folder and verifies it. A
  stage is loaded from its keepers, or else through this actor.
- The nodes' copies are deleted once the folder has the last checkpoint. Otherwise the same command fetches them.

A Ray cluster also copies snapshots, in the same way: `snapshot_choice.py` has the rules, and `snapshot_keeper.py` the
announcements. A snapshot is one file of any size, and may be replaced at every step, so it is listed and verified
differently from the files of a store.
"""
