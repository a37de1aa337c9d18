"""The client detects forks only through kvstore/process/forks.py, which states the rules."""

import re

from tests.support.repository import ROOT

PACKAGES = (
    "kvstore/client",
    "kvstore/backends",
    "kvstore/engines",
    "kvstore/integrations",
    "kvstore/scheduling",
    "storage/shared_file",
)
FORK_HANDLING = re.compile(r"\b(getpid|register_at_fork|post_fork_hook|Py_IncRef)\b")
EXCEPTIONS = {
    ("kvstore/backends/cluster/transport/sockets.py", "register_at_fork"),  # An idle child must close its copies too.
    ("kvstore/scheduling/threads.py", "getpid"),  # uWSGI names its master by the process id.
    ("kvstore/client/locks/lease_holder.py", "getpid"),  # The id is part of a lock's default owner.
    ("kvstore/client/mirrors/forks.py", "post_fork_hook"),  # An idle worker must resume its mirrors.
    ("kvstore/client/mirrors/forks.py", "register_at_fork"),
    ("kvstore/integrations/isolated_environment.py", "getpid"),  # multiprocessing names a parent by its id.
    ("storage/shared_file/forks.py", "register_at_fork"),  # A fork must wait for the current transaction.
}


def test_no_other_module_handles_forks_by_itself():
    found = {
        (path.relative_to(ROOT).as_posix(), name)
        for package in PACKAGES
        for path in (ROOT / package).rglob("*.py")
        for name in FORK_HANDLING.findall(path.read_text(encoding="utf-8"))
    }
    assert found == EXCEPTIONS
