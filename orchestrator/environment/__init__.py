"""The machine on which a command runs: the installation of Tessera, and safe writing to files and streams."""
