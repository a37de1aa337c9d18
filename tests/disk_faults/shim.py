"""Builds and loads shim.c, which lets Python code fail the I/O calls of its own process."""

import ctypes
import os
import subprocess
import sys
import tempfile
import traceback
from collections.abc import Callable
from pathlib import Path

_CALLBACK = ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_char_p, ctypes.c_char_p, ctypes.c_int, ctypes.c_longlong)
_callbacks = []
"""ctypes frees a callback that Python no longer references."""


def ensure_loaded() -> None:
    """Run this process's command again with the shim and a fixed hash seed, unless the shim is already loaded."""
    if hasattr(ctypes.CDLL(None), "intercept_io"):
        return
    if "/proc/self/fd/" in os.environ.get("LD_PRELOAD", ""):
        sys.exit("Cannot load the I/O shim. Set TMPDIR to a directory from which programs may run.")
    with tempfile.TemporaryDirectory() as directory:
        library, source = Path(directory, "shim.so"), Path(__file__).with_suffix(".c")
        subprocess.run(["cc", "-shared", "-fPIC", source, "-o", library, "-ldl"], check=True)
        os.set_inheritable(file := os.open(library, os.O_RDONLY), True)
    variables = {"LD_PRELOAD": f"/proc/self/fd/{file}", "PYTHONHASHSEED": "0", "SSL_CERT_FILE": os.devnull}
    os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], os.environ | variables)


def intercept(root: Path, must_fail: Callable[[str, str, int, int], bool]) -> None:
    """Call `must_fail(operation, path, descriptor, offset)` before each I/O call under `root`. True gives EIO."""

    def callback(operation: bytes, path: bytes, file: int, offset: int) -> bool:
        try:
            return must_fail(operation.decode(), path.decode(), file, offset)
        except BaseException:  # ctypes would ignore it.
            traceback.print_exc(file=sys.__stderr__)
            os._exit(1)

    _callbacks.append(_CALLBACK(callback))
    ctypes.CDLL(None).intercept_io(os.fsencode(f"{root.resolve()}/"), _callbacks[-1])
