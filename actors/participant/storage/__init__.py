"""What a participant keeps on its own disk: keys, Paxos acceptor state, whether its run has begun."""
