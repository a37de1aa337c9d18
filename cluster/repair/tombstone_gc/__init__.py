"""Floors: deleting for good. A tombstone may go when nothing older can come back.

Per partition, one replica (the first that is fit) raises the floor to a ballot T, which is so old that hardly anything
under way is as old (criterion.py):

    gate       all members     None gives out a ballot at or below T any more, and none has a hint, a record kept aside
                               or a weak write under way that is as old. Whoever accepts or keeps anything as old breaks
                               its gate.
    compare    all replicas    No key on which they differ has an origin at or below T anywhere.
    confirm    all members     No gate is broken. From now on each replica is sealed: it refuses accepts at or below T.
    purge      all replicas    T is on disk; then tombstones, expired values and bare promises up to T go, and the seal
                               with the last of them. Only a replica that is sealed does it.

From then on an absent key has promise T and origin T. It is still no record: it never wins over one. A tombstone that
bears fences stays. Why each step:

* A replica that had merely missed a value would, with T as the origin of its absence, outvote it. By origin and not by
  ballot, for a weak write may have been merged under a newer ballot.
* A weak write kept aside anywhere would be called superseded, and was never replaced.
* A late deletion, accepted by two replicas after they were compared, would go from both, and the value that the third
  one holds would return: the gate breaks, the seal refuses.
* A floor that is not on disk before the first row goes lets a late accept bring the value back.

What may happen on the way:

* A member is away or unfit: the floor waits. One restarts: its gate and seal are gone, and so is its confirmation; with
  a floor taken over from others it keeps its tombstones, for nobody knows what it accepted since, until the next floor.
* Two nodes raise the floor at once: the later gate takes the place of the earlier, whose confirmation is refused.
* The one that raises it dies half way: the others hear of the higher floor when roots are compared, and purge.
* A read meets such a tombstone on one replica and none on the others: it may be proposed again, and goes with a later
  floor.
"""
