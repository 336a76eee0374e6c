"""A run's participants: their names and specs, invitations across sites, and how they are launched."""
