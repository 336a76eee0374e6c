"""A small internet on this machine: network namespaces, their routers, and the packets between them. It needs root."""
