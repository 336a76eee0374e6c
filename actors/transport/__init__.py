"""Encrypted links between participants: the interface, and its TCP implementation.

Imports: actors.transport.connections, actors.transport.emulation, actors.transport.gossip, actors.transport.links,
    actors.transport.overlay, actors.transport.relay, actors.transport.security, actors.transport.wire.
"""
