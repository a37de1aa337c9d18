"""Stands in for the cluster's DNS server in every Python process that has this directory in PYTHONPATH.

Each DNS record is a file that has the record's name and contains an IP address. No lookup leaves this machine.
"""

import ipaddress
import os
import socket
from pathlib import Path
from typing import Any

_system_getaddrinfo = socket.getaddrinfo


def _getaddrinfo(host: str, *arguments: Any, **options: Any) -> Any:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        try:
            host = Path(os.environ["LOCAL_KUBERNETES"], "dns", host).read_text()
        except FileNotFoundError:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known") from None
    return _system_getaddrinfo(host, *arguments, **options)


socket.getaddrinfo = _getaddrinfo
