"""Finding participants and being found: a file with addresses, the local network, and a port in the home router."""
