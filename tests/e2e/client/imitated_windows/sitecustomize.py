"""Imitates Windows by removing the names that Python's library lacks there.

Python imports this module at startup when its directory is in PYTHONPATH. This finds calls that do not exist on
Windows. It does not find calls that exist and behave differently.
"""

import asyncio  # it has to load its Linux event loop first
import os
import select
import signal
import socket
import sys

import psutil  # noqa: F401 - it has to load its Linux module first, which it would not use on Windows

LINUX_ONLY = {
    os: "memfd_create pidfd_open waitid posix_fallocate posix_fadvise fdatasync sched_setscheduler SCHED_BATCH "
    "sched_getaffinity O_TMPFILE O_PATH",
    select: "POLLRDHUP",
    signal: "sigwaitinfo sigtimedwait pidfd_send_signal",
    socket: "TCP_KEEPIDLE TCP_INFO TCP_CORK TCP_QUICKACK TCP_USER_TIMEOUT",
}
POSIX_ONLY = {
    os: "fork register_at_fork getuid geteuid getpgrp getpgid killpg setsid tcgetpgrp fchmod chown pread pwrite "
    "WNOHANG statvfs fstatvfs uname O_CLOEXEC O_DIRECTORY O_NOCTTY O_NOFOLLOW O_NONBLOCK",
    select: "poll POLLIN POLLOUT POLLHUP POLLERR",
    signal: "SIGHUP SIGKILL SIGQUIT SIGUSR1 SIGUSR2 SIGSTOP SIGCONT SIGPIPE SIGALRM pthread_sigmask alarm",
}


for module, names in (*LINUX_ONLY.items(), *POSIX_ONLY.items()):
    for name in names.split():
        vars(module).pop(name, None)
os.process_cpu_count = os.cpu_count  # as on systems without sched_getaffinity
os.supports_dir_fd.clear()  # shutil then removes directories by their paths.
sys.modules.update(dict.fromkeys(("fcntl", "resource", "termios", "tty", "pwd", "grp", "uvloop")))
del asyncio.SelectorEventLoop.add_signal_handler  # the base class raises NotImplementedError, as on Windows
