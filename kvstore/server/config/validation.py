"""Checks that the settings of a node are consistent with each other, after each setting has been parsed.

The checks receive the parsed values by setting name, and return error messages. A setting that is missing or could not
be parsed is absent from the values. That error has already been reported, so the checks skip the setting.
"""

import os
from collections.abc import Mapping
from typing import Any

from kvstore.api.parsers.addresses import MemberAddress
from kvstore.cluster.repair.tombstone_gc.safe_watermark import shortest_purge_after_s
from kvstore.server.config.origins import ANY_ORIGIN
from kvstore.server.config.settings import SETTINGS_BY_NAME
from kvstore.server.tls.files import PORT_LABELS, NotYetValid, files_by_port
from kvstore.storage.sqlite.data_directory import DATABASE_NAME

_REQUIRES_ONE_OF = {
    "tls_key": ("tls_cert",),
    "tls_client_ca": ("tls_cert",),
    "peer_tls_ca": ("tls_cert", "peer_tls_cert"),
    "peer_tls_cert": ("peer_tls_ca",),
    "peer_tls_key": ("peer_tls_cert",),
}
"""Maps each TLS setting to the settings that it depends on. A setting has no effect unless at least one of those is
set.
"""


def check_combinations(values: dict[str, Any]) -> list[str]:
    """Return an error message for each conflict between settings.

    This function may also replace `values["members"]` with the list that the node should use.
    """
    return [
        *(_check_join(values) if values.get("join") else _check_members(values)),
        *_check_exposure(values),
        *_check_cors(values),
        *_check_certificates(values),
        *_check_port_conflict(values),
        *_check_purge_delay(values),
    ]


def _check_cors(values: Mapping[str, Any]) -> list[str]:
    if ANY_ORIGIN in values.get("cors_origins", ()) and "root_token_file" in values and not values["root_token_file"]:
        return [
            "Unsafe --cors-origins: without access tokens, * would let every web page read and change all keys. "
            "List the origins, or set --root-token-file"
        ]
    return []


def _check_members(values: dict[str, Any]) -> list[str]:
    """Check that --members lists this node with the address and zone that --peer and --zone give."""
    name = values.get("name")
    peer = values.get("peer")
    members = values.get("members")
    zone = values.get("zone")
    if name is None or members is None:
        return []
    own = next((member for member in members if member.name == name), None)
    if own is None:
        names = ", ".join(member.name for member in members)
        return [
            f"Invalid --name: {name!r} is not among the members ({names}). Add this node to --members, or use --join "
            "to add it to a running cluster"
        ]
    problems = []
    if peer is not None and own.peer != peer and not (peer.is_wildcard and peer.port == own.port):
        if "data" in values and os.path.exists(values["data"] / DATABASE_NAME) and not peer.is_wildcard:
            # The node's address may have changed since --members was written. The stored topology decides later.
            moved = MemberAddress(name, peer.host, peer.port, own.zone)
            values["members"] = tuple(moved if member is own else member for member in members)
        else:
            problems.append(
                f"Address mismatch: --peer is {peer}, but --members lists {name} at {own.peer}. "
                "Use the same address in both"
            )
    if zone and own.zone not in {"", zone}:
        problems.append(
            f"Zone mismatch: --zone is {zone!r}, but --members lists {name} in {own.zone!r}. Use the same zone in both"
        )
    return problems


def _check_join(values: dict[str, Any]) -> list[str]:
    """Check the settings of a node that is started with --join, and reduce its member list to the node itself.

    All nodes may share one --members list, for example in an env file. A joining node uses only its own entry.
    """
    name = values.get("name")
    peer = values.get("peer")
    if name is None or peer is None:
        return []
    own = next((member for member in values.get("members", ()) if member.name == name), None)
    if own is None or not peer.is_wildcard:
        own = MemberAddress(name, peer.host, peer.port, own.zone if own is not None else "")
    values["members"] = (own,)
    problems = []
    if own.peer.is_wildcard:
        problems.append(
            f"Invalid --peer: other nodes cannot connect to the wildcard address {peer}. Pass it as --peer-listen, "
            "and set --peer to an address that they can reach"
        )
    if values.get("new_cluster"):
        problems.append("Conflicting settings: --join and --new-cluster cannot be used together. Remove one of them")
    return problems


def _check_exposure(values: Mapping[str, Any]) -> list[str]:
    """Check that each port that is reachable from other machines is protected."""
    problems = []
    flag = "--peer-listen" if values.get("peer_listen") else "--peer"
    peer = values.get("peer_listen") or values.get("peer")
    http = values.get("http")
    has_peer_tls = values.get("peer_tls_ca") and not values.get("allow_plaintext")
    needs_secret = peer and not peer.is_loopback and not has_peer_tls
    if needs_secret and values.get("cluster_secret_file") == b"":
        problems.append(
            f"Insecure peer port: {flag} {peer} is reachable from other machines, but nodes do not authenticate each "
            "other. Give every node the same --cluster-secret-file, use --peer-tls-ca without --allow-plaintext, "
            "or listen on 127.0.0.1"
        )
    elif needs_secret and values.get("second_secret_file") == b"":
        problems.append(
            f"Insecure peer port: {flag} {peer} is reachable from other machines, but the empty --second-secret-file "
            "lets anyone connect. Put a secret into that file, or use --peer-tls-ca without --allow-plaintext"
        )
    must_be_secure = values.get("allow_insecure") is False
    # A node that listens on loopback behind a proxy still connects to its peers over the network.
    exposed = [address for address in (values.get("peer"), peer) if address and not address.is_loopback]
    if must_be_secure and exposed and not values.get("peer_tls_ca", True):  # An invalid setting counts as given.
        problems.append(
            f"Unencrypted peer traffic: the peer address {exposed[0]} is reachable from other machines, so values "
            "would cross the network in plain text. Set --peer-tls-ca (for a running cluster, see "
            "docs/guides/security.md#turn-on-tls), or pass --allow-insecure if the network is trusted"
        )
    if must_be_secure and http and not http.is_loopback and (weaknesses := _http_weaknesses(values)):
        problems.append(
            f"Insecure HTTP port: --http {http} is reachable from other machines, but it {weaknesses}. "
            "Fix that, listen on 127.0.0.1, or pass --allow-insecure if the network is trusted"
        )
    return problems


def _http_weaknesses(values: Mapping[str, Any]) -> str:
    """Describe what makes the HTTP port unsafe on a shared network, or return an empty string if nothing does."""
    given = {name for name in SETTINGS_BY_NAME if values.get(name, True)}  # An invalid setting counts as given.
    weaknesses = {
        "has no authentication (--root-token-file, --tls-client-ca)": not given & {"root_token_file", "tls_client_ca"},
        "has no TLS (--tls-cert; see `kvstore certs`)": "tls_cert" not in given,
        "accepts unencrypted connections (--allow-plaintext)": values.get("allow_plaintext"),
    }
    return " and ".join(description for description, applies in weaknesses.items() if applies)


def _check_certificates(values: Mapping[str, Any]) -> list[str]:
    """Check that the TLS settings are complete and that their files can be loaded."""
    problems = []
    for name, alternatives in _REQUIRES_ONE_OF.items():
        if values.get(name) and not any(values.get(required, True) for required in alternatives):
            flags = " or ".join(SETTINGS_BY_NAME[required].flag for required in alternatives)
            problems.append(f"Incomplete TLS settings: {SETTINGS_BY_NAME[name].flag} has no effect without {flags}")
    file_problems: dict[str, str] = {}  # Both ports may use the same files. Report each error only once.
    for port, files in files_by_port(values.get).items():
        from kvstore.server.tls.credentials import load  # noqa: PLC0415 - a node without TLS does not import cryptography

        try:
            load(files)
        except NotYetValid:
            continue  # The node waits until the certificate is valid. See node/prerequisites.py.
        except ValueError as error:
            file_problems.setdefault(str(error), f"Cannot set up {PORT_LABELS[port]}: {error}")
    return [*problems, *file_problems.values()]


def _check_purge_delay(values: Mapping[str, Any]) -> list[str]:
    """Check that tombstones are kept for longer than an older write can still be in flight."""
    purge_after_s = values.get("purge_after_s")
    offset_s = values.get("clock_offset_max_s")
    if purge_after_s is None or offset_s is None or purge_after_s >= (shortest_s := shortest_purge_after_s(offset_s)):
        return []
    return [
        f"Invalid --purge-after-s: {purge_after_s:g} is too short. With up to {offset_s:g} s of clock skew, a delayed "
        f"write could bring back a deleted key. Use at least {shortest_s:g}"
    ]


def _check_port_conflict(values: Mapping[str, Any]) -> list[str]:
    """Check that the HTTP port and the peer port do not use the same socket address."""
    peer = values.get("peer_listen") or values.get("peer")
    http = values.get("http")
    if not peer or not http or peer.port != http.port:
        return []
    if peer.host != http.host and not (peer.is_wildcard or http.is_wildcard):
        return []
    return [f"Port conflict: --http is {http} and --peer is {peer}. Clients and other nodes need separate ports"]
