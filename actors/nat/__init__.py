"""Reaches participants behind routers: through relays, by punching holes, and by asking the router for a port.

Every participant offers to relay, because a guest behind a router may join any run. Without this folder, two
participants have a link only if one of them can dial the other.

A port that `mesh.map_port` has opened closes when the command ends, or within 20 minutes if the command is killed,
unless the router supports only permanent mappings.

Each member of a club keeps a connection to its `tessera relay`, and shows a pass that the first host's key has signed.
One relay serves up to 128 members and 400 connections, 64 of them from one address.

A `tessera relay` is started with the key of the club's first host. Whoever connects to its port reaches the host
through a reverse tunnel, or another member while she is off. It also keeps the last mail of each member in memory,
encrypted for the trustees, so that they can vote while no member runs.
"""

HOOK_MODULES = ("actors.nat.site_hooks", "actors.nat.transport_hooks")
