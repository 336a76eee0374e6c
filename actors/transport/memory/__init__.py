"""The transport between participants of one process, for tests and simulations."""
