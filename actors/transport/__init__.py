"""Encrypted links between participants: the interface, and its TCP implementation.

If a connection or a relay fails, both sides dial again or take another relay. A link loses no message unless a peer
restarts or the break outlasts `redial_s`, 8 s with `wan`.

A link has one connection for control messages, and one for tensors. On Linux, they ask for the congestion control BBR.
A fast link adds *streams*, which are further connections to the same port, each with a thread that encrypts large
tensors.

Many routers have no NAT loopback, so participants also try each other's inside addresses, which they learn from their
driver or their ticket.
"""
