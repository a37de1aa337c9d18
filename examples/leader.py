"""Leader election: the leader writes commands, all members follow them, and another member takes over when it stops.

Without arguments, three members lead one after another in one process. `python leader.py NAME` runs a single member,
which leads until it is stopped. Start it twice with different names and stop the leader to see the standby take over.
"""

import asyncio
import math
import sys

import kvstore

MEMBERS = ("Ada", "Grace", "Edsger")
STEPS_EACH = 2


async def lead(client: kvstore.AsyncClient, name: str, steps: float = STEPS_EACH) -> None:
    """Wait to be elected, advance `steps` steps, and resign. If a leader crashes, its 5 s lease must expire first."""
    left = steps
    while left:
        try:
            async with client.election("band", candidate=name, ttl=5) as election:
                print(f"{name} leads in term {election.term}", flush=True)
                while left:
                    # The fencing token rejects writes from a member that has lost the leadership without noticing.
                    await client.incr("band/step", fence=election)
                    left -= 1
                    await asyncio.sleep(0.2)
        except kvstore.LockLost, kvstore.Fenced:
            print(f"{name} lost the leadership, and is a candidate again", flush=True)


async def follow(client: kvstore.AsyncClient, name: str) -> None:
    """Print each step that the leader writes. A follower does not need to know which member is the leader."""
    async with client.watch(key="band/step", values=True, initial=True) as orders:
        async for order in orders:
            step = int(order.value) if order.kind == "put" else 0
            print(f"  {name} is at step {step}")
            if step >= STEPS_EACH * len(MEMBERS):
                return


async def main() -> None:
    async with kvstore.connect(timeout=30) as client:
        await client.put("band/step", "0", consistency="strong")
        await asyncio.gather(*(role for name in MEMBERS for role in (lead(client, name), follow(client, name))))
        print("all have led, and all have followed")


async def one_member(name: str) -> None:
    async with kvstore.connect(timeout=30) as client:
        await lead(client, name, steps=math.inf)


if __name__ == "__main__":
    asyncio.run(one_member(sys.argv[1]) if len(sys.argv) > 1 else main())
