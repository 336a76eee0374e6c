"""The life of a club: it gathers people, trains a model, serves it, and trains its next version.

                       ┌─────────── a member shows a later notice: the host catches up
                       v
    host ──────> GATHERING ──── the machines cover the model ────> TRAINING
                  ^  ^  │                                            │
                  │  │  └─ every stage has a machine ─> SERVING      │
                  │  └──── --continue, --serve, damage ────┘         │
                  └─────── the last step, or --abandon ──────────────┘

Training and serving are *runs* of the step protocol. Each run begins with a *notice*, which the host signs: its number,
its phase, the shared settings, the founders with their stages, and all versions of the model so far. Every member
stores the newest one and passes it on, so the same command brings a machine back while the host is off. While the host
gathers people, her port is the *lobby*. It answers with a notice without founders, to which guests apply.

Two state machines decide all of this, as `handle(now, event) -> effects`. They have no socket, clock or disk.

    life_events.py       their events and effects
    host_life.py         the host: resume the stored run, or gather people for the next one
    goals.py             what that next one is, given the folder and the command
    guest_life.py        a guest: ask for the newest notice, apply, take part
    phase.py, notice.py  what is stored and signed
    standing.py          what a member's folder says about it

The commands carry out the effects in `host.py` and in `cli/joining/hosted_join.py`, and the joint world does so in
virtual time. `starts.py` and `next_version.py` make the config of a run, and give out its stages.

Three rules make coming back safe, whatever folder a member has restored:

1. A member follows only a notice that continues her own: it has every version that she knows, and the training in
   which she has seen a decision. So a host with an old folder cannot start anything again.
2. A member who is offered an older notice shows her own, and the host adopts it.
3. The last checkpoint of every version is pinned. No keeper deletes it.

The club belongs to its members. Each notice has its chain of *charters*, which name the host, the trustees and the
admitted machines. A new charter ends a run that serves, and the host gathers the next one.

    governance.py, consents.py    what a member can propose, and what waits for her consent
    charters.py                   how a charter shapes a run's settings
    take_over.py, leaving.py      a member becomes the host, or leaves for good
    fallback.py                   the members begin to serve while the host is off
    shared_text.py                they keep the tokens, so that the training needs no host
    contributions.py              their files, and `version_sources.py` how a version learns them
    duties.py                     what a command does for all of this beside its run
"""
