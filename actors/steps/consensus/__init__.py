"""Paxos for one slot after the other, the committed view, decisions. Its counters are explained in docs/glossary.md.

paxos.py has the rules that keep decisions safe, and committee.py says who votes. Ballot 0 needs no first phase, so an
undisturbed step costs one round of votes. All founders report before the first decision, and at most the committee
signs it. While the leader is silent, members without a vote ask three others for decisions.

Voters sign only a decision's head, about 2 kB. It has the digests of the two parts that grow with the mesh:

- The roster lists members, assignments, tickets, spares and rollbacks. It travels whole up to 32 entries, and otherwise
  as a change of the one before. A participant that lacks it fetches it in pages, from the sender or another member. It
  takes no decision before that, so it always knows to whom it may give its state. `decisions.jsonl` and the vote file
  store a roster only when it changes.
- The details say what each member counted, measured and signed. Above 32 members only voters get them, and the others
  get the loss, the norm and totals. A participant that keeps the report fetches them from voters, unless it is a guest.

Endorsements are safe for this reason: once a quorum has accepted a proposal, every other quorum has an honest voter
that accepted it. That voter endorses another proposal only if a quorum had endorsed it with a later ballot, so there
can be no first such proposal.

A joiner without a ticket believes two members that agree, or a single one if there is no other.

Any member that has joined without a ticket can stop the run. Outside a club, more than `consensus.liars` such members
have to ask for that.

If a removal leaves a committee with fewer than 3f + 1 voters, other members stand in for them.

A leader is replaced if it decides nothing for ten times as long as the longest recent slot has taken, or with local
steps the longest step of a round. Each successor gets twice as much time.

If the run tolerates as many lying voters as it has, these rules hold:

- A claim of a decision or a vote that was not made is refused.
- Replicas give parameters and gradients only to members that decisions have assigned to their stage.
- A member whose average is proven wrong is excluded. Voters do not repeat an average's addition, because members of
  other stages must not see the gradients.
- If replicas report different parameters and no majority decides, the run tries an earlier snapshot, but only a few
  times.
- A leader that signs two proposals with one ballot is removed until the next resume. A copy of an honest leader's disk
  can cause that, too.
- Voters refuse a proposal that they see to be wrong, such as an invented ticket or an average that its replicas have
  not signed.
- A return to an earlier commit has to be proposed by more than `consensus.liars` leaders.

The voters take turns as leader if all members vote, or if liars are tolerated. Otherwise the leader stays until it
fails, or loses its vote.

Without `consensus.liars`, a club of up to nine machines goes on if all stages and more than half of the machines are on
and reach each other, whoever has switched off last. Training also needs one that has the text. In a larger club,
members hand their votes back when they go, so that those who stay keep their quorum. The last three voters keep their
votes, and two of them have to return before the club goes on.

These rules hold in every run:

- A promise or vote is on disk before it is sent, so it outlasts a restart. A participant that has lost its disk is a
  new voter.
- Apart from the owner's removals, only a decision changes the voters, so two halves of a partition cannot both have a
  quorum. A driver's removals are safe, too: see `member/tie_break.py`.
- After a rollback, no state from the abandoned steps is ever used.
- The owner's removal of voters keeps the current view, so a commit that a remaining voter has accepted is still
  finished.

With `consensus.liars` f above 0, a quorum is floor((n + f) / 2) + 1 of n voters, so two quorums share an honest one.
That alone is not enough: a leader could propose two decisions with one ballot. So a quorum first *endorses* a proposal,
as in PBFT, at the cost of a round trip. With 3f voters or fewer, a majority decides, and no liar is tolerated. The
committee has up to nine voters, or 3f + 3 if f is above 2.

A joiner can be deceived. Outside a club, a ticket names a decision, and the joiner checks the signatures of all
decisions since then. If the members no longer keep decisions that old, the joiner believes the majority of those that
answer within 20 s. Attackers that outnumber the honest answers can invent a run, and get the joiner's stage. A club's
ticket names no decision, so its joiner has to believe other members.

A leader, or one of a stage's two replicas, can claim that the other replica is silent and have it left out. It can then
withhold the commit.
"""
