"""One TLS connection: `acceptor` accepts it, `handshake` checks the peer, `intake` limits what it costs."""
