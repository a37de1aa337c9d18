"""The application that the Kubernetes test runs in a pod, with the settings that the guide gives it.

The pod has only the kvstore image, so this file imports nothing from the tests. Each command prints JSON.
"""

import itertools
import json
import os
import socket
import ssl
import sys
import threading
import time

import kvstore

WRITERS = 4
PAUSE_S = 0.1
"""The pause after a write, which leaves processor time for a Kubernetes cluster that runs on one small computer."""


def write():
    """Write new keys until stdin closes, and print one line for each write. A key's value is its name."""
    stopped, output = threading.Event(), threading.Lock()

    def run(client, writer):
        for number in itertools.count():
            key, started, error = f"app/load/{writer}/{number}", time.monotonic(), None
            try:
                client.put(key, key, consistency="strong")
            except Exception as failure:
                error = f"{time.strftime('%X')} {failure!r}"
            with output:
                print(json.dumps({"key": key, "seconds": time.monotonic() - started, "error": error}), flush=True)
            if stopped.wait(PAUSE_S):
                return

    with kvstore.connect() as client:
        threads = [threading.Thread(target=run, args=(client, writer)) for writer in range(WRITERS)]
        for thread in threads:
            thread.start()
        sys.stdin.read()
        stopped.set()
        for thread in threads:
            thread.join()


def missing():
    """Print those of the keys on stdin for which a strong read does not return the written value."""
    keys = json.load(sys.stdin)
    with kvstore.connect(timeout=60) as client:
        found = client.get_many(keys, consistency="strong")
    print(json.dumps([key for key in keys if found.get(key) is None or found[key].text != key]))


def certificate(host):
    """Print the certificate that a host presents, after verifying it for that host name."""
    tls = ssl.create_default_context(cafile=os.environ["KVSTORE_CA"])
    with tls.wrap_socket(socket.create_connection((host, 7001), 10), server_hostname=host) as connection:
        print(json.dumps(ssl.DER_cert_to_PEM_cert(connection.getpeercert(binary_form=True))))


if __name__ == "__main__":
    {"write": write, "missing": missing, "certificate": certificate}[sys.argv[1]](*sys.argv[2:])
