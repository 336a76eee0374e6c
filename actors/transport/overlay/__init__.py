"""How members of a large mesh reach each other without a link between each two of them.

Imports: actors.transport.connections, actors.transport.security, actors.transport.wire.
"""
