"""The one log in which a club's rules are agreed: trustees, host, seats, removals, runs, settings, versions and files.

People and programs sign *intentions*, which name no position in the log. The trustees' programs order them by Paxos,
one ballot for each entry. A pure function folds each entry into the club's state, and checks every share. Members keep
only the newest state, with the votes that prove it, so nothing grows with the number of entries.

    changes.py      what an intention can change
    state.py        the club after some entry
    rules.py        whose signatures a change needs, and the fold
    run_rules.py    the rules for changes of a run's settings, and for its budgets of scores
    messages.py     signed statements, promises and votes, as files
    ballots.py      a trustee's part in Paxos: `handle(now, event) -> effects`
    voter_file.py   what it must remember, and how a restored copy is noticed
    head.py         the newest state on a member's disk, and how it checks a later one
    proposals.py    the changes that a proposed charter asks for
    club_log.py     one member's view: the state, the open requests, and signing
    ordering.py     what its command does for the log while it runs

Steps, periodic checkpoints and key shares stay outside, and going on with a run needs no entry.

To keep a threshold above the majority, a request that changes the trustees names it. If a request is refused or
withdrawn, or breaks a rule, that becomes an entry, too. So no later approval can revive it. A signature lapses after 64
entries.

A new run needs its entry first, with one exception. If a training run ends while the host is off, the members start
serving the result at once, with a notice that the host has signed in advance.

Unlike those of the steps, the log's messages are files, which can wait for weeks. A member also keeps the *charters*. A
charter lists the trustees, the host and each machine's layers, and is signed by enough trustees of the charter before
it. With this chain, somebody who was away for years can check the present state.
"""
