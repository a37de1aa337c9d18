"""Detects that a node has lost state, and restores that state from the other replicas before the node votes again.

A replica that forgets a promise or an accepted value can break consensus. That happens when its data directory is
wiped, restored from an old copy, or corrupt.

Start reading at state_loss.py, which connects the other modules:

- startup_check.py decides from the peers' replies whether this node has lost state.
- partition_recovery.py restores whole partitions, using plan.py. source.py is the peers' side of that.
- scrubber.py finds corrupt records, and quarantine.py restores them one key at a time.
- rounds.py runs the consensus rounds that leave this replica out.
- forgotten_ballots.py decides how long a recovery waits for the clock.
"""
