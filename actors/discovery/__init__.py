"""Finding participants and being found: a file with addresses, the local network, and a port in the home router.

Imports: actors.messaging, actors.run_events, actors.transport.connections, actors.transport.gossip, checkpoint.format,
    checkpoint.storage.
"""
