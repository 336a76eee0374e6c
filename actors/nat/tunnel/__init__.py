"""A public port for a host that cannot open one: `tessera relay` passes each connection on, as a reverse tunnel."""
