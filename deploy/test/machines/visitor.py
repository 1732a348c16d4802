"""The application of the tunnel scenario. It counts visits and prints each sum. Any error ends it, as it never retries."""

import os
import signal
import socket
import sys
import time

import redis

store = redis.from_url(os.environ["REDIS_URL"], socket_timeout=15)
host = socket.gethostname()


def visit():
    """Returns the duration of the visit in seconds."""
    start = time.monotonic()
    count = store.incr("visits")
    print(count, flush=True)

    store.set(f"session:{host}", count, ex=600)
    assert int(store.get(f"session:{host}")) == count
    assert int(store.get("visits")) >= count
    return time.monotonic() - start


signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
visit()  # After a boot, this one waits for the machine's own services.
longest = 0
while not signal.sigtimedwait([signal.SIGTERM], 0.005):
    longest = max(longest, visit())

# An application still needs the store while it stops, for example to release its locks.
time.sleep(1)
visit()
print(f"stopped; the longest visit took {longest:.2f} s", file=sys.stderr)
