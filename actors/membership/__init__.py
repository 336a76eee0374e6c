"""Gossip membership as a pure state machine: SWIM with Lifeguard and push-pull. See docs/internals/membership.md.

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
"""
