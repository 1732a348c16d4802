"""An RQ worker or producer. By default RQ runs no scheduler, so no job is delayed."""

import os
import sys
import time

import redis
import rq

RETRIES = 3


def job(job_id, kind):
    if kind == "retried" and rq.get_current_job().retries_left == RETRIES:
        raise RuntimeError("first attempt")

    with open("completed", "a") as completed:
        completed.write(job_id + "\n")


def produce(queue):
    for line in sys.stdin:
        time.sleep(0.05)  # The workers fork for each job, and would fall far behind.
        try:
            queue.enqueue("rq_app.job", *line.split(), retry=rq.Retry(RETRIES))
            print("ok", flush=True)
        except Exception as error:
            print(repr(error), flush=True)


if __name__ == "__main__":
    connection = redis.from_url(os.environ["REDIS_URL"])
    if sys.argv[1] == "work":
        rq.Worker(["default"], connection=connection).work(logging_level="WARNING")
    else:
        produce(rq.Queue(connection=connection))
