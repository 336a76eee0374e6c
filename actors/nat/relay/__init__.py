"""Connections between participants behind routers, through one that both have reached.

A link leaves its relay once either peer can reach the other. The request to a relay is signed but not encrypted.
"""
