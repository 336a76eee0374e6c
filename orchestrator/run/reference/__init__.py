"""The same training in one process with plain torch, with which runs of the mesh are compared."""
