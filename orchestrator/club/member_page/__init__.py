"""A member's one address: her club, a chat with its model, and the OpenAI API, on every day and in every phase.

page.py             opens it for as long as `tessera host` or `tessera join` runs
server.py           its server, and the routes about the club
access.py           who may use which of them
club_view.py        the club as a member thinks of it
activity.py         what it does now, and what it waits for
absences.py         how it and the terminal show members that are away
command_routes.py   invite, add a file, choose a version, back up and export, each as a `tessera` command
jobs.py             runs those commands, and keeps what they print
flag_advice.py      puts their advice in the words of the page
chat_routes.py      the routes of the chat, which send a browser what is new in an answer
chats.py            changes conversations, and writes answers whether a browser watches or not
conversations.py    their files. They stay on this machine
histories.py        which of them a visitor has
corrections.py      what the member and each of her devices has corrected
verdicts.py         which of these hold in a conversation
retractions.py      finds the copies of those that were removed, replaced or withdrawn
answering.py        asks this machine's gateway, and waits while a part of the model is off
rendering.py        Markdown to HTML that is safe to show
markdown_rules.py   keeps operators from becoming markup
formulas.py         LaTeX to MathML
static/             the page itself. It loads nothing from other hosts
"""
