"""A Celery worker or producer."""

import os
import sys

import celery
import redis

app = celery.Celery("app", broker=os.environ["REDIS_URL"], backend=os.environ["REDIS_URL"])
app.conf.worker_proc_alive_timeout = 120  # A slow host needs over 4 s to fork.
app.conf.task_ignore_result = "IGNORE_RESULTS" in os.environ


def payload_of(job_id, kind):
    return job_id + "abcdefghij" * 500_000 if kind.startswith("large") else None


def complete(job_id):
    with open("completed", "a") as completed:
        completed.write(job_id + "\n")


@app.task(name="job", bind=True, throws=(ValueError,))
def job(task, job_id, kind, payload):
    assert payload == payload_of(job_id, kind)
    if kind.endswith(("retried", "dead")) and task.request.retries == 0:
        raise task.retry(countdown=1)
    if kind == "large-dead":
        raise ValueError("last attempt")

    complete(job_id)
    return payload if kind == "large-retried" else job_id


def produce():
    for line in sys.stdin:
        job_id, kind = line.split()
        payload = payload_of(job_id, kind)
        try:
            result = job.apply_async((job_id, kind, payload), countdown=1 if kind.startswith(("delayed", "large-")) else None)
            if kind == "large-retried":
                assert result.get() == payload
            elif kind == "large-dead":
                assert str(result.get(propagate=False)) == "last attempt"
                complete(job_id)
            elif int(job_id) % 50 == 0 and not job.ignore_result:  # Results arrive by pub/sub.
                assert result.get() == job_id
            print("ok", flush=True)
        except redis.TimeoutError:  # The result backend waits for 120 s.
            print("timeout", flush=True)
        except Exception as error:
            print(repr(error), flush=True)


if sys.argv[1] == "work":
    app.worker_main(["--quiet", "worker", "--concurrency=2", f"--hostname=worker{os.getpid()}"])
else:
    produce()
