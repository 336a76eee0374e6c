"""The whole life of a club in virtual time, with the product's commands `tessera host` and `tessera join`.

program.py         runs a blocking command in virtual time
machine.py         a person's machine, with its state directory and its backups
machine_world.py   how the machines reach each other, and their participants
system.py          the clock, network and threads that the commands are handed
seams.py           what the libraries below them get in place of calendars and random keys
driver.py          starts a command's participant, and reports how its run has ended
world.py           what people type at the machines
story.py           what a seed draws
mishaps.py         what goes wrong
player.py          takes a club through the chapters of a story
exports.py         a member's export, with the consent that it needs
page_cache.py      what a power cut leaves of unsynced files
retired.py         names of version 0.6.0
careless.py        people who type commands at random, without waiting for each other
rule_watch.py      checks the club's rules meanwhile
audit.py           opens the model as the members could, and checks their shares and their credit
labs/              a club of labs, whose commands run in the jobs of their schedulers
"""
