"""Identifies this node to a client that asks for that (see kvstore/api/headers/node_identity.py)."""

from kvstore.api.headers.node_identity import IDENTIFY, Identity
from kvstore.server.http.request_types import AnyRequest
from kvstore.server.member.cluster_view import ClusterView


def identity_header(request: AnyRequest, view: ClusterView) -> str:
    """Return the header line with this node's identity if the request asks for it, and otherwise an empty string."""
    if IDENTIFY not in request.headers:
        return ""
    incarnation = next((member.incarnation for member in view.members if member.state == "self"), None)
    return Identity(view.topology.cluster_id, incarnation or "-", view.topology.epoch).header_line()
