"""Ed25519 identities, certificates and TLS contexts."""
