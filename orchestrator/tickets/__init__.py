"""Tickets, with which machines outside the owner's Ray cluster take part in a run. Clubs and open runs build on them.

ticket.py          the line of text that admits one participant
roster.py          the founders of a run across sites, with a ticket for each; `invitations.py` issues it
site_tickets.py    from a site's tickets to the participants that it starts
renewals.py        the owner extends the tickets that are in use
joining/           how a machine with a ticket waits, takes part and comes back
operate/           what the commands do: print, revoke and use tickets
"""

HOOK_MODULES = (
    "orchestrator.tickets.renewals",
    "orchestrator.tickets.roster",
    "orchestrator.tickets.site_tickets",
)
