"""Connections between participants behind routers, through one that both have reached."""
