"""Gives a command two made-up host names: store.test has three loopback addresses, and slow.test never resolves."""

import socket
import threading

_system_getaddrinfo = socket.getaddrinfo


def _getaddrinfo(host, *arguments, **options):
    if host == "slow.test":
        threading.Event().wait()
    hosts = ["127.0.0.2", "127.0.0.3", "127.0.0.4"] if host == "store.test" else [host]
    return [found for each in hosts for found in _system_getaddrinfo(each, *arguments, **options)]


socket.getaddrinfo = _getaddrinfo
