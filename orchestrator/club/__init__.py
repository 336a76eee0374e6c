"""The life of a club: it gathers people, trains a model, serves it, and trains its next version.

    host ──────> GATHERING ──── the machines cover the model ────> TRAINING
                  ^  ^  │                                            │
                  │  │  └─ every stage has a machine ─> SERVING      │
                  │  └──── --continue, --serve, damage ────┘         │
                  └─────── the last step, or --abandon ──────────────┘

Training and serving are *runs* of the step protocol. The host describes each in a *notice*, which counts once it is an
entry of the club's *log*. So is every change of trustees, host, seats, versions and files. Every member stores the
log's newest state and passes it on, so the same command brings a machine back while the host is off, and an old folder
starts nothing again. While the host gathers people, its port is the *lobby*, to which guests apply.

    runner.py            the one loop of `tessera host`, `tessera join`, `tessera.host` and the simulation
    system.py            what it is handed: clock, network, threads and participants
    host.py, guest.py    carry out the effects of the two state machines
    switcher.py          wraps them at a lab whose club has a cut for each majority
    host_drafts.py       the host's next run: its data, its notice, and its proposal to the log
    host_lobby.py        her lobby while she gathers people
    host_site.py         what her folder says, and the config of her participant
    duties.py            what every command does beside that: mail, log, keys and files
    short_visits.py      how a short command carries that mail
    succession.py        a member becomes the host; `host_config.py` gives her the club's settings
    this_machine.py      the real machine under the runner, with the member's page
    *_hooks.py           how the core reaches all this; `driver_features.py` is what a member's driver adds
    backup.py            `tessera backup` and `tessera restore`
    tickets.py           the tickets that the host makes

    founding/    labs found a club in advance, from their login nodes and by files
    switching/   which labs are present, and when they go on with another cut
    life/        the state machines, as `handle(now, event) -> effects`, and what the next run is to be
    log/         intentions, their rules, and the ballots that order them
    people/      what a member can ask for, and what waits for her consent
    versions/    the config, the data and the room of each version
    trustees/    who can open the model, and how a member answers for its key
    network/     the lobby, a guest's calls, and the couriers
    folder/      what a member's folder says
    formats/     what is stored and signed

The stages have to fit the members' GPUs, main memory, disks and packages. A club that pre-trains on GPUs with exact
steps gets the plan's fastest layout, which may change the microbatches or leave out a member with little bandwidth. Any
other club uses as many machines as it can.

If two labs have one stage and that with the older state returns first, the run waits for the other. The job's log says
how to give its steps up.

To follow a version, read `take_part` in orchestrator/tickets/joining/runner.py, `HostLife`, `GuestLife` and
`NextVersion`, and then `Duties`, `ClubLog`, `Ordering` and `Keeper`. To follow a lab's job, read `IdleRule`,
`SwitchRule`, `SwitchingLab` and `Handover`.
"""

HOOK_MODULES = (
    "orchestrator.club.api_hooks",
    "orchestrator.club.checkup_hooks",
    "orchestrator.club.config_hooks",
    "orchestrator.club.driver_hooks",
    "orchestrator.club.operate.hooks",
    "orchestrator.club.telemetry_hooks",
    "orchestrator.club.versions.shared_tokens",
)
