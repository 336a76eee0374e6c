"""What an installation of Tessera consists of: versions, its packages on the import path, run configs."""
