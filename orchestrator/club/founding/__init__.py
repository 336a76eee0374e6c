"""Labs found their club in advance, from login nodes, and at different times. Three files travel by mail:

    the host                                another lab
    tessera host --sites ... ── B.tickets ──────> tessera join --sites ...
    tessera host --found ... <─ B.declaration ─┘
                             └─ labs.founding ──> tessera join --approve ...

The last file is the first notice. It is stored as a lobby's would be, so the labs' jobs are ordinary commands that
find their run on the disk. Declarations only take the place of the applications that a lobby would measure.

    corpus.py          the checks of a lab's copy of the corpus
    cutting_anew.py    the host asks for other cuts, without a lab or with a new one
    declarations.py    what a lab says about its keys and its boxes
    hosting.py         the host's two commands
    joining.py         another lab's two commands
    majorities.py      plans and signs a cut for each majority
    newcomers.py       what a new lab approves when a training is cut anew
    taking_over.py     another lab becomes the host of labs with several cuts

`formats/approval.py` says what an approval covers.
`folder/lab_seats.py` says how a job uses its cards, and whether they fit its seat.
"""
