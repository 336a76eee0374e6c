"""Gossip membership as a pure state machine: SWIM with Lifeguard and push-pull.

Incarnations start at the Unix time, so a process outranks its predecessor even after a lost disk. A suspect refutes
with a higher incarnation. Once two verdicts of one accuser were disproved by their subject and a third member, others
probe for themselves before they believe that accuser. They trust it again over some minutes.

Statements travel with pings and by gossip. A member stops repeating one that it has received eight times. Push-pull
repairs what that misses: two members compare view hashes, then digests, and exchange only the differences.

Simulations of 2 to 12 members check that:

- after the last fault, all present members reach the same view in bounded time;
- no present member stays dead, and no dead one returns without a higher incarnation;
- with 2 % loss, a pause below `suspicion_s` - 0.5 s causes no death;
- no member sends over 200 messages per second;
- members that a Byzantine one declares dead are back within 10 s.

If a member answers neither a ping nor those of three others, its prober signs a *suspicion*, and about twelve others
probe the suspect themselves. The more of them confirm the suspicion, the sooner the suspect is declared dead. If their
connections are refused, the process is gone, so the shorter `refused_suspicion_s` applies.

A member signs its record: identity, name, stage, addresses, capacity, throughput and state. The name must be its
certificate's. Unsigned, stale or oversized statements have no effect.

If a fifth of the members, and at least two, stop answering at the same time, each side reports the event `partition`.
When the network is back, members check for themselves before they believe the deaths that the other side has declared.
If the hashes of two members' lists stay different, that is reported as `view-split`.

Every `probe_interval_s`, each member pings another one, at the port that the training uses. `mesh.profile` sets the
times, which `state/profile.py` lists. On a Ray cluster, the driver shortens a suspicion if the suspect's raylet is
silent too.

For a limited time, members retry those that they believe dead, and addresses for joining that no present member has. If
one answers, the two sides merge their lists. Each member keeps addresses on disk, so it needs no founder after a
restart. Two members that know only lost addresses do not find each other.

Gossip is not a consensus protocol, and does not decide who may vote. benchmarks/studies/protocols.md has its traffic.
"""
