"""A member's one address: her club, a chat with its model, and the OpenAI API, on every day and in every phase.

page.py             opens it for as long as `tessera host` or `tessera join` runs
server.py           its routes
access.py           who may use which of them
club_view.py        the club as a member thinks of it
answering.py        asks this machine's gateway, and streams the answer as HTML
rendering.py        Markdown to HTML that is safe to show
conversations.py    those that she has had. They stay on this machine
static/             the page itself. It loads nothing from other hosts
"""
