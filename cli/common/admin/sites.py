"""Shows the sites of a cluster, for `kvstore status` and `kvstore cluster plan`."""

from collections.abc import Iterable

from kvstore.cli.common.terminal.output import Row, print_table


def by_site(members: Iterable[Row]) -> list[Row]:
    """Return the rows of members with the field `site` first, and those of each site together."""
    rows = ({"site": (member["zone"] or "").rpartition("/")[0] or None, **member} for member in members)
    return sorted(rows, key=lambda row: row["site"] or "")


def print_sites(response: Row) -> None:
    """Print the fields `sites` and `site_tolerance` of a cluster overview or a plan."""
    rows = [
        {
            "site": site["name"],
            "replicas": str(site["replicas"]),
            "available": f"{site['available']} of {site['members']}",
            "local_quorum": site["has_local_quorum"],
            "can_be_lost": site["can_be_lost"],
        }
        for site in response["sites"]
    ]
    print_table(rows, list(rows[0]))
    print(f"\n{response['site_tolerance']}")
