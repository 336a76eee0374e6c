"""A club of labs that pre-trains: it is founded by mail, and its commands run in the jobs of independent schedulers.

story.py       what a seed draws
founding.py    the commands on the login nodes, before any job
login_node.py  runs such a command
jobs.py        a lab's scheduler: its queue, its time limit, and the product's idle limit
steering.py    a change of settings, to which the labs consent one by one
contract.py    what has to hold meanwhile, and at the end
player.py      takes the labs through a story
"""
