"""An application that reports how many clocks still tick in uWSGI's master after a mirror's load and a watch."""

import gc

import kvstore
from kvstore.scheduling import pauses

gc.disable()  # An idle master allocates too little to start a collection.
db = kvstore.connect(timeout=60)
flags = db.mirror("idle/")
db.watch("idle/").close()
BODY = f"{sum(clock._timer is not None for clock in pauses._clocks.values())} ticking clocks".encode()


def application(environ, start_response):
    start_response("200 OK", [("Content-Length", str(len(BODY)))])
    return [BODY]
