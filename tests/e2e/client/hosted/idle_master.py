"""An application that reports how many clocks were still ticking in uWSGI's master once its mirror had loaded."""

import gc

import kvstore
from kvstore.scheduling import pauses

gc.disable()  # An idle master allocates too little to start a collection.
flags = kvstore.connect(timeout=60).mirror("idle/")
BODY = f"{len(pauses._clocks)} ticking clocks".encode()


def application(environ, start_response):
    start_response("200 OK", [("Content-Length", str(len(BODY)))])
    return [BODY]
