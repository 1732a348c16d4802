"""The application of the Redis scenarios. Usage: REDIS_URL=... shop.py load|verify|work|finished"""

import os
import socket
import sys
import time

import redis

COUNT = 20_000  # of sessions, carts and jobs each
BATCHES = [range(first, first + 500) for first in range(0, COUNT, 500)]

# Without retries, any error ends the program.
store = redis.from_url(os.environ["REDIS_URL"], decode_responses=True)
queue = redis.from_url(os.environ["REDIS_URL"], db=1, decode_responses=True)


def session(i):
    return f"user {i} " * 20


def cart(i):
    return {"owner": str(i), "item": f"book {i}"}


def load():
    expiry = int(time.time()) + 7200
    store.set("first-expiry", expiry)
    for batch in BATCHES:
        pipe = store.pipeline(transaction=False)
        for i in batch:
            pipe.set(f"session:{i}", session(i), exat=expiry + i)
            pipe.hset(f"cart:{i}", mapping=cart(i)).expireat(f"cart:{i}", expiry + i)
        pipe.execute()
        queue.rpush("jobs", *batch)


def verify():
    """Checks every session and cart, and that it expires within a minute of its original time."""
    expiry = int(store.get("first-expiry"))
    assert store.ttl("first-expiry") == -1
    for batch in BATCHES:
        pipe = store.pipeline(transaction=False)
        for i in batch:
            pipe.get(f"session:{i}").ttl(f"session:{i}").hgetall(f"cart:{i}").ttl(f"cart:{i}")

        replies = iter(pipe.execute())
        for i in batch:
            for want in session(i), cart(i):
                value, ttl = next(replies), next(replies)
                assert value == want, (i, value)
                assert abs(time.time() + ttl - (expiry + i)) < 60, (i, ttl)


def work():
    """Runs jobs, beginning with the one that a power loss has interrupted."""
    host = socket.gethostname()
    current = f"current:{host}"
    job = queue.lindex(current, 0)
    while True:
        if job is not None:
            queue.pipeline().rpush(f"done:{host}", job).delete(current).execute()
        job = queue.blmove("jobs", current, 5)


def finished():
    """Checks that both workers took part, and that each job was completed exactly once."""
    first, second = queue.lrange("done:app1", 0, -1), queue.lrange("done:app2", 0, -1)
    assert first and second
    assert sorted(map(int, first + second)) == list(range(COUNT)), (len(first), len(second))
    assert not queue.exists("jobs", "current:app1", "current:app2")


{"load": load, "verify": verify, "work": work, "finished": finished}[sys.argv[1]]()
