"""Asks Linux which account owns the other end of a loopback TCP connection. See sock_diag(7) for the messages."""

import socket
import struct
import sys
from typing import Any

NETLINK_SOCK_DIAG = 4
SOCK_DIAG_BY_FAMILY = 20
NLM_F_REQUEST = 1
ALL_STATES = 0xFFFF_FFFF
NO_COOKIE = b"\xff" * 8
HEADER = struct.Struct("=IHH8x")
"""The length, type and flags in `nlmsghdr`."""
REQUEST = struct.Struct("=BB2xI4s16s16s4x8s")
"""The family, protocol, states, both ports, both addresses and cookie in `inet_diag_req_v2`."""
RESPONSE = struct.Struct("=4x4s56xII")
"""Both ports, the user id and the inode in `inet_diag_msg`."""


def user_id_of(caller: tuple[Any, ...], gateway: tuple[Any, ...]) -> int | None:
    """Return the owner of the socket that is connected from `caller` to `gateway`, or None if it is unknown."""
    if sys.platform != "linux":
        return None
    family = socket.AF_INET6 if ":" in caller[0] else socket.AF_INET
    ports = struct.pack("!HH", caller[1], gateway[1])
    addresses = [socket.inet_pton(family, each[0]) for each in (caller, gateway)]
    request = REQUEST.pack(family, socket.IPPROTO_TCP, ALL_STATES, ports, *addresses, NO_COOKIE)
    try:
        with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, NETLINK_SOCK_DIAG) as kernel:
            kernel.send(HEADER.pack(HEADER.size + REQUEST.size, SOCK_DIAG_BY_FAMILY, NLM_F_REQUEST) + request)
            response = kernel.recv(8_192, socket.MSG_DONTWAIT)  # The kernel responds during the send.
    except OSError:
        return None
    if HEADER.unpack_from(response)[1] != SOCK_DIAG_BY_FAMILY:
        return None
    found_ports, user_id, inode = RESPONSE.unpack_from(response, HEADER.size)
    # A closed socket has no inode and can report root. Without a connection, the kernel reports a listener on the port.
    return int(user_id) if inode and found_ports == ports else None
