"""Runs the application's jobs in the kind of pool that the first argument names.

Each line of standard input lists the names of some jobs. The line is printed again when they are done.
"""

import sys

if __name__ == "__main__":
    kind = sys.argv[1]
    if kind == "eventlet":
        import eventlet

        eventlet.monkey_patch()
        run_all = eventlet.GreenPool().imap
    elif kind == "gevent":
        from gevent import monkey, pool

        monkey.patch_all()
        run_all = pool.Pool().imap
    import application

    if kind in ("fork", "forkserver", "spawn"):
        import multiprocessing

        run_all = multiprocessing.get_context(kind).Pool(2).map
    elif kind == "celery":
        from tasks import deliver, overrun, work

        def run_all(_, names):
            results = [overrun.delay(), *map(work.delay, names)]
            deliver()
            first, *others = (result.get(interval=0.02) for result in results)
            assert first == "interrupted"
            return others

    for line in sys.stdin:
        print(*run_all(application.work, line.split()), flush=True)
