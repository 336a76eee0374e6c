"""How members of a large mesh reach each other without a link between each two of them.

A *relay* is a member with a reachable address, and a *home* is a member without one.

Above 65 members, relays cannot all be connected either. Each keeps links to its neighbours on four rings (Space
Shuffle), so a message takes about three hops among a hundred relays. If no neighbour is nearer to the target, the relay
opens a new link. Gossip prefers existing links.

A home keeps only two relays if fewer than one member in five has an address. It gets each message through all of them,
and adds two for each that falls silent. A relay with more than 60 links asks homes to use their next choice for 5 to 15
minutes. Everybody can calculate a home's choices, and looks for it at the first six.

With up to 32 members, every pair keeps a link, because a broken one is the quickest sign of a death. In a larger mesh,
each member keeps links to a few relays, which pass on its gossip, and other links close when they are idle.
"""
