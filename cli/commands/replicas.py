"""The `replicas` command, which shows the nodes that store a key."""

from collections.abc import Mapping
from typing import Any

from kvstore.api.paths import PLACEMENT
from kvstore.cli.common.connect import with_nodes
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.options import common_options, key_command
from kvstore.cli.common.terminal.output import show_rows


@key_command("replicas")
@common_options
def replicas_command(options: CliOptions, *, key: str) -> None:
    """Show which nodes store KEY.

    Prints the key's partition and, for each replica, its role and the version of the key that it has.
    """
    query = {"key": key, "versions": "true"}
    placement: Mapping[str, Any] = with_nodes(options, lambda nodes: nodes.get_json(PLACEMENT, query))
    summary = {name: placement.get(name) for name in ("key", "logged_as", "partition", "epoch", "n", "primary")}
    columns = ("partition", "name", "role", "zone", "state", "version")
    rows = [
        {
            "partition": summary["partition"],
            **replica,
            # The responding node reports its own state as "self".
            "state": "alive" if replica["state"] == "self" else replica["state"],
            "role": "primary" if replica["name"] == summary["primary"] else "replica",
        }
        for replica in placement["replicas"]
    ]
    show_rows("replicas", rows, columns, options.output, **summary)
