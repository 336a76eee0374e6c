"""Worlds of the step protocol that count as large meshes."""
