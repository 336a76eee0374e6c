"""A small open run over real connections, and the same run in virtual time."""
