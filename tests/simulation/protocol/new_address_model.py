"""A model of members that admit a peer with a new IP address while their DNS caches have an old one.

One member restarts at changing addresses. Its clones start at any free address, including its earlier ones, but no DNS
entry leads to them. Connections break, and questions to other members go unanswered. No member may ever use a clone.
"""

from collections.abc import Sequence
from random import Random

from kvstore.cluster.link.handshake import PROTOCOL_VERSION, NodeIdentity, check_caller_identity, is_vouched_for

ADDRESSES = range(6)
STEPS = 200


class ModelMember:
    """What one member knows about the peer that moves."""

    def __init__(self) -> None:
        self.dns_entry = 0
        self.learned: tuple[int, NodeIdentity] | None = None
        self.in_use: NodeIdentity | None = None

    def trusts(self, caller: NodeIdentity, answers: Sequence[NodeIdentity | None]) -> bool:
        return is_vouched_for(caller, [*answers, self.in_use])

    def accepts_at_learned_address(self, process: NodeIdentity) -> bool:
        return self.learned is not None and process.is_same_process(self.learned[1])


class TrustsTheSourceAddress(ModelMember):
    def trusts(self, caller: NodeIdentity, answers: Sequence[NodeIdentity | None]) -> bool:
        return all(answer is None or caller.is_same_process(answer) for answer in answers)


class ComparesOnlyNames(ModelMember):
    def trusts(self, caller: NodeIdentity, answers: Sequence[NodeIdentity | None]) -> bool:
        return any(answers)


class KeepsTheAddressForAnyProcess(ModelMember):
    def accepts_at_learned_address(self, process: NodeIdentity) -> bool:
        return True


def run(seed: int, member_type: type[ModelMember] = ModelMember) -> int:
    """Run one schedule, and return how many addresses were learned. Raises AssertionError if a member uses a clone."""
    random = Random(seed)
    members = [member_type() for _ in range(random.choice((2, 4)))]
    address, running, learned = 0, {0: _process("original.0")}, 0
    for step in range(1, STEPS):
        member = random.choice(members)
        free = sorted(set(ADDRESSES) - running.keys())
        action = random.choice(("restart", "clone", "expire", "break", "dial", *["call"] * 3))
        if action == "restart" and free:
            del running[address]
            address = random.choice(free)
            running[address] = _process(f"original.{step}")
        elif action == "clone" and (unnamed := sorted(set(free) - {other.dns_entry for other in members})):
            running = {address: running[address], random.choice(unnamed): _process(f"clone.{step}")}
        elif action == "expire":
            member.dns_entry = address
        elif action == "break":
            member.in_use = None
        elif action == "dial" and member.learned and (process := running.get(member.learned[0])):
            member.in_use = process if member.accepts_at_learned_address(process) else member.in_use
        elif action == "call":
            source, caller = random.choice(list(running.items()))
            found = running.get(member.dns_entry, "nothing") if random.random() < 0.8 else "timeout"
            answers = [other.in_use for other in members if other is not member and random.random() < 0.8]
            if check_caller_identity("n", "n:1", caller, found) is None:
                member.in_use, member.learned = caller, None
            elif isinstance(found, str) and member.trusts(caller, answers):
                member.in_use, member.learned = caller, (source, caller)
                learned += 1
        assert member.in_use is None or member.in_use.data_dir_incarnation != "clone", "a member uses a clone"
    return learned


def _process(incarnation: str) -> NodeIdentity:
    return NodeIdentity(PROTOCOL_VERSION, "cluster", "n", incarnation, "", "")
