"""Runs an application (hosted/) inside real servers and task queues, and kills a node while it works."""

import subprocess
import sys
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path

import psutil
import pytest

import kvstore
from tests.support.cluster_harness import ClusterHarness, clean_environment, wait_until
from tests.support.ports import PortBlock
from tests.support.start_methods import START_METHODS
from tests.support.tiers import quick_first

HOSTED = Path(__file__).with_name("hosted")
JOBS = 4
"""The number of jobs that run at once. They run before, while and after the node is killed."""

Start = Callable[..., subprocess.Popen]
RunJobs = Callable[[list[str]], list[str]]


@contextmanager
def web_server(command: str, start: Start, port: int) -> Iterator[RunJobs]:
    def request(name: str) -> str:
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(f"http://127.0.0.1:{port}/{name}", timeout=60) as response:
            return response.read().decode()

    def is_listening() -> bool:
        assert server.poll() is None
        return any(found.laddr.port == port for found in psutil.Process(server.pid).net_connections())

    server = start(*command.format(address=f"127.0.0.1:{port}").split())
    wait_until(is_listening, "the server to listen")
    with ThreadPoolExecutor(JOBS) as threads:
        yield lambda names: list(threads.map(request, names))
    server.terminate()
    assert server.wait(60) == 0


@contextmanager
def pool(kind: str, start: Start, port: int) -> Iterator[RunJobs]:
    def run(names: list[str]) -> list[str]:
        print(*names, file=program.stdin, flush=True)
        return program.stdout.readline().split()

    program = start("python", "-m", "pool", kind, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    yield run
    program.stdin.close()
    assert program.wait(60) == 0


@contextmanager
def celery(start: Start, port: int) -> Iterator[RunJobs]:
    worker = start("celery", "--app=tasks", "worker", "--pool=prefork", "--concurrency=2", "--without-mingle")
    with pool("celery", start, port) as run:
        yield run
    worker.terminate()
    assert worker.wait(60) == 0


UWSGI = "pyuwsgi --http-socket {address} --master --processes=2 --module=application --need-app --die-on-term"
GUNICORN = "gunicorn --bind={address} --workers=2 --no-control-socket application"
HOSTS = {
    "uWSGI": partial(web_server, UWSGI),
    **{
        f"gunicorn {worker}{preload}": partial(web_server, f"{GUNICORN} --worker-class={worker}{more}{preload}")
        for worker, more in (("sync", ""), ("gthread", " --threads=4"), ("gevent", ""))
        for preload in ("", " --preload")
    },
    "Celery prefork": celery,
    **{f"multiprocessing {method}": partial(pool, method) for method in START_METHODS},
    "gevent": partial(pool, "gevent"),
    "eventlet": partial(pool, "eventlet"),
}


@contextmanager
def process_tree(command: list[str], **options) -> Iterator[subprocess.Popen]:
    """Start a program. If it still runs at the end, kill it together with its workers."""
    with subprocess.Popen(command, **options) as process:
        try:
            yield process
        finally:
            if process.poll() is None:
                for member in (parent := psutil.Process(process.pid), *parent.children(recursive=True)):
                    with suppress(psutil.NoSuchProcess):
                        member.kill()


@pytest.mark.parametrize("host", quick_first(1, HOSTS))
@pytest.mark.extended
def test_each_job_runs_once_and_the_host_exits(
    host: str, cluster3: ClusterHarness, ports: PortBlock, tmp_path: Path
) -> None:
    prefix = f"{host}/"
    path = tmp_path / "app.db"
    environment = clean_environment(
        CLUSTER=",".join(cluster3.endpoints), FILE=str(path), PREFIX=prefix, PYTHONPATH=str(HOSTED)
    )
    before, during, after = ([f"{phase}{number}" for number in range(JOBS)] for phase in "abc")
    with ExitStack() as stack:

        def start(program: str, *arguments: str, **options) -> subprocess.Popen:
            command = [str(Path(sys.executable).with_name(program)), *arguments]
            return stack.enter_context(process_tree(command, cwd=tmp_path, env=environment, **options))

        background = stack.enter_context(ThreadPoolExecutor(1))
        with HOSTS[host](start, ports.base) as run:
            assert run(before) == before
            running = background.submit(run, during)
            cluster3.kill("n1")
            stack.callback(cluster3.restart, "n1")
            assert running.result() == during
            assert run(after) == after
    for store in (kvstore.connect(cluster3.endpoints, timeout=30), kvstore.open(path)):
        with store:
            assert [store.get(prefix + key).text for key in ("counter", "locked")] == [str(3 * JOBS)] * 2


WITHOUT_LEASES = """
import os, signal, sys
import kvstore

threads = len(os.listdir("/proc/self/task"))
with kvstore.connect(sys.argv[1], timeout=30) as client:
    for round in range(2):
        for number in range(12):  # This is enough for the client to load its routing table.
            client.put(f"plain/{number}", "v")
        client.txn([kvstore.Incr("plain/n"), kvstore.Get("plain/0")])
        client.session(consistency="weak").put("plain/weak", "v")
        client.put_many({"plain/many": "v"})
        assert len(list(client.list("plain/"))) == client.count("plain/") == client.delete_prefix("plain/") == 15
        assert (client.get("plain/0"), client.lock_info("plain"), client.locks("plain")) == (None, None, [])
        for pid in sys.argv[2:] if round == 0 else ():
            assert client._async._store._nodes._router._table is not None
            os.kill(int(pid), signal.SIGSTOP)
    assert len(os.listdir("/proc/self/task")) == threads
"""


@pytest.mark.extended
def test_program_without_leases_starts_no_thread_even_to_fail_over(cluster3: ClusterHarness, tmp_path: Path) -> None:
    by_name = ",".join(cluster3.endpoints).replace("127.0.0.1", "localhost")
    try:
        for arguments in ([f"file:{tmp_path}/app.db"], [by_name, str(cluster3.pid("n1"))]):
            subprocess.run([sys.executable, "-c", WITHOUT_LEASES, *arguments], env=clean_environment(), check=True)
    finally:
        cluster3.resume("n1")
        cluster3.wait_ready()


WAKE_GREENLET = """
from gevent import monkey; monkey.patch_all()
import gevent
from kvstore.scheduling import threads

threads.WAIT_SLICE_S = 3600  # Only the other thread can end the wait.
event, loop = threads.Event(), gevent.get_hub().loop
waiter = gevent.spawn(event.wait)
gevent.idle()
active = loop.activecnt
is_set = monkey.get_original("_thread", "allocate_lock")()
is_set.acquire()
threads.start_thread("waker", lambda: (event.set(), is_set.release()))
is_set.acquire()  # This blocks the hub too.
assert loop.activecnt == active
waiter.get()
"""


def test_thread_wakes_a_greenlet_without_changing_the_count_of_active_watchers() -> None:
    """The hub changes that count without a lock, and raises LoopExit if it is too low."""
    subprocess.run([sys.executable, "-c", WAKE_GREENLET], env=clean_environment(), check=True, timeout=60)


FORK_DURING_A_CALL = """
from gevent import monkey; monkey.patch_all()
import os, sys
import gevent, gevent.socket, kvstore

listener = gevent.socket.create_server(("127.0.0.1", 0))
client = kvstore.connect(f"127.0.0.1:{listener.getsockname()[1]}", timeout=30)
call = gevent.spawn(client.get, "key")
connection, _ = listener.accept()
assert connection.recv(65536).startswith(b"GET ")
listener.close()
if (child := os.fork()) == 0:
    gevent.idle()  # The child's hub now polls the socket that the call waits for.
    call.kill()
    os._exit(0)
sys.exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
"""


def test_child_survives_a_fork_during_the_call_of_another_greenlet() -> None:
    """gevent aborts the process if a descriptor is closed while a greenlet waits for it."""
    subprocess.run([sys.executable, "-c", FORK_DURING_A_CALL], env=clean_environment(), check=True, timeout=60)
