"""Worlds of gossip meshes."""
