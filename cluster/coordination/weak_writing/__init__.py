"""Executes weak and eventual writes, and follows each one until the replicas have it or a newer write.

Start with weak_writes.py, which sends a write to its replicas without going through the key's primary.
weak_write_run.py decides what happens if a replica misses or refuses it.

    new write
      |
      +- a majority accepts it -------------------------------------------------------> replicated
      |
      +- fewer accept it, but enough ---> MINORITY --- more replicas accept it -------> replicated
      |                                      |
      |                                      | they take too long
      |                                      v
      +- a replica is unreachable -------> HINTED ---- the replica accepts the hint --> replicated
      |                                      |
      |                                      | the replica refuses the hint
      |                                      v
      +- refused or overwritten --------> DISPLACED -+
      |                                              +- the primary merges it --------> replicated
      +- refused, and w=1 --------------> DEFERRED --+

    any state --- the key gets a newer write ---> SUPERSEDED

- A *minority* write has been acknowledged before a majority has it, so its coordinator warns the primaries in its
  replies to heartbeats (minority_writes.py).
- A *hinted* write waits on its coordinator's disk for the replicas that missed it (hints.py).
- A *displaced* write was refused by a replica or overwritten there by a strong proposal, and stays on disk until the
  key's primary has committed it or a newer write (displaced_writes.py).
- A *deferred* write is a displaced write that its coordinator has acknowledged from its own disk, because a replica
  refused it or would have done so (displaced_writes.py). A coordinator that is no replica first has one store a copy
  (handover.py).
- A *superseded* write has lost to a newer one, which is counted and logged only if a network partition separated the
  two (superseded_writes.py).

The states overlap: a hinted or deferred write can be a minority write too. weak_write_run.py lists the ways in which a
write fails.
"""
