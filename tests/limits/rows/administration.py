"""Policies, history, clusters and access tokens."""

from functools import partial

from kvstore.api.bodies.copy_state import COPIES_MAX
from kvstore.api.parsers.addresses import parse_members
from kvstore.cluster.membership.topology import initial_topology
from kvstore.cluster.model.policies import ENDED_PERIODS_MAX, Policy, PolicyTable
from kvstore.cluster.model.policy_settings import KEEP_VERSIONS_MAX
from kvstore.server.auth.renewal import OLD_SECRETS_MAX
from kvstore.server.auth.tokens import TABLE_BYTES_MAX
from tests.limits.meter import MIB
from tests.limits.servers import PATIENT, error_of, kept, one_request, unique
from tests.limits.table import limit_row

SETTINGS = "cluster/model/policy_settings.py"
TEXT_VALUES = "kvstore/api/parsers/text_values.py"


def set_policy(prefix, **settings):
    return "PUT", f"/v1/policies?prefix={prefix}&{PATIENT}", settings


def history(servers, meter, size):
    """Fill the history of a key, and read it."""
    with servers.own_node() as node, node.client() as client:
        if error := error_of(node.measure(meter, *set_policy("key", keep_versions=size))):
            return error
        with meter.processes(node.pid):
            assert node.batch([{"op": "put", "key": "key", "value": "v"}] * size) is None
            return kept(len(list(client.history("key"))), size)


def ended_periods(servers, meter, size):
    """Plan with a table of earlier policies. It is built directly, because a node would wait for each change."""
    table = PolicyTable()
    for number in range(size):
        table = table.with_policy(prefix := b"%d/" % number, Policy(keep_versions=2), 2 * number + 1)
        table = table.with_policy(prefix, None, 2 * number + 2)
    with meter.processes():
        assert not table.knows_all_under(b"", 0, 2 * size + 2)
    return kept(len(table.ended), size)


def folder_levels(servers, meter, size):
    servers.node.load((prefix := unique()) + "a/" * 20, 10)
    return error_of(servers.node.measure(meter, "GET", f"/v1/usage?prefix={prefix}&depth={size}&{PATIENT}"))


def node_start(flags_of, servers, meter, size):
    """Start a node with the flags, and write a key. If it exits instead, measure that and return its message."""
    flags = flags_of(servers.directory, size)
    try:
        with servers.own_node(*flags) as node:
            meter.since_start(node.pid)
            return error_of(node.measure(meter, "PUT", f"/v1/kv/key?{PATIENT}"))
    except AssertionError as error:
        if "instead of becoming ready" not in str(error):
            raise
    result = meter.command(
        "serve", f"--data={servers.directory / unique()}", "--http=127.0.0.1:0", "--peer=127.0.0.1:0", *flags
    )
    assert result.code != 0
    return result.err


def secret_flag(directory, size):
    (directory / "secret").write_bytes(b"s" * size)
    return [f"--cluster-secret-file={directory / 'secret'}"]


def members(servers, meter, size):
    """Parse a member list and place the partitions, as a node does when it starts."""
    text = ",".join(f"n{number}=host-{number}:7100" for number in range(size))
    with meter.processes():
        try:
            addresses = {member.name: (member.peer.host, member.peer.port) for member in parse_members(text)}
            assert len(initial_topology("cluster", addresses, {}, 3, 64).replica_ids) == 64
        except ValueError as error:
            return str(error)
    return None


def copy_marks(servers, meter, size):
    with servers.own_node() as node:
        node.fill(
            meter, size, COPIES_MAX, lambda n: error_of(node.send("POST", "/v1/copy-marks", {"copy_id": f"{n:016x}"}))
        )
        return kept(len(node.ok("GET", "/v1/copy-marks").json()["marks"]["numbers"]), size)


def new_token(**fields):
    return "POST", f"/v1/tokens?{PATIENT}", {"name": unique(), **fields}


def token_table(servers, meter, size):
    """Fill the table with large tokens, and measure the creation and the use of the last. Each rewrites the table."""
    allow = [f"read:{number:02}".ljust(250, "p") for number in range(32)]
    with servers.own_node() as node:
        for _ in range(size // (32 * 260) - 1):
            if error_of(node.send(*new_token(allow=allow))):
                break
        if error := error_of(response := node.measure(meter, *new_token(allow=allow))):
            return error
        return error_of(
            node.measure(meter, "GET", "/v1/whoami", b"", {"Authorization": f"Bearer {response.json()['token']}"})
        )


def old_secrets(servers, meter, size):
    path = f"/v1/tokens/{servers.node.ok(*new_token()).json()['name']}?{PATIENT}"
    return servers.node.fill(meter, size, OLD_SECRETS_MAX, lambda _: error_of(servers.node.send("POST", path, {})))


ROWS = [
    limit_row(f"{SETTINGS}:KEEP_VERSIONS_MAX", history, f"^400 .*{KEEP_VERSIONS_MAX}", extended=True),
    limit_row(
        f"{SETTINGS}:KEEP_FOR_S_MAX",
        one_request(lambda n: set_policy(unique(), keep_for=f"{n}s")),
        "Invalid keep_for",
        extended=True,
    ),
    limit_row(
        "cluster/model/policies.py:ENDED_PERIODS_MAX",
        ended_periods,
        f"^kept {ENDED_PERIODS_MAX}$",
        beyond=(300,),
        extended=True,
    ),
    limit_row("cluster/model/usage.py:DEPTH_MAX", folder_levels, "Invalid depth"),
    limit_row(
        "kvstore/api/limits.py:PARTITIONS_MAX",
        partial(node_start, lambda _, n: [f"--partitions={n}"]),
        "partitions",
        extended=True,
    ),
    limit_row("storage/ballot.py:NODE_IDS_MAX", members, "Too many members", extended=True),
    limit_row(
        "kvstore/api/parsers/addresses.py:NAME_CHARACTERS_MAX",
        partial(node_start, lambda _, n: [f"--cluster-name={'c' * n}"]),
        "63",
        extended=True,
    ),
    limit_row(
        f"{TEXT_VALUES}:SECRET_BYTES_MIN",
        partial(node_start, secret_flag),
        "16 to 4096 bytes",
        is_minimum=True,
        extended=True,
    ),
    limit_row(
        f"{TEXT_VALUES}:SECRET_BYTES_MAX",
        partial(node_start, secret_flag),
        "16 to 4096 bytes",
        beyond=(4_097, 200 * MIB),
        extended=True,
    ),
    limit_row(
        "kvstore/api/bodies/copy_state.py:COPIES_MAX", copy_marks, f"^kept {COPIES_MAX}$", beyond=(110,), extended=True
    ),
    limit_row(
        "kvstore/server/auth/tokens.py:TABLE_BYTES_MAX",
        token_table,
        "^413 ",
        beyond=(2 * TABLE_BYTES_MAX,),
        extended=True,
    ),
    limit_row(
        "kvstore/server/http/handlers/admin/tokens.py:GRANTS_MAX",
        one_request(lambda n: new_token(allow=[f"read:{number}/" for number in range(n)])),
        "^400 .*32",
    ),
    limit_row("kvstore/server/auth/renewal.py:OLD_SECRETS_MAX", old_secrets, "Too many old secrets", extended=True),
    limit_row(
        "kvstore/server/auth/rates.py:RATE_PER_S_MAX", one_request(lambda n: new_token(rate=f"{n}/s")), "Invalid rate"
    ),
]
