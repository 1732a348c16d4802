"""A Celery worker or producer. See ../pair_jobs.go."""

import os
import sys
import warnings

import celery
import celery.exceptions
import celery.signals

warnings.simplefilter("ignore", celery.exceptions.SecurityWarning)  # The namespaces need root.
app = celery.Celery("job", broker=os.environ["REDIS_URL"])


@celery.signals.worker_ready.connect
def count(**_):
    with open("count", "a") as file:
        file.write(".")


@app.task(name="job")
def job(_payload):
    count()


if sys.argv[1] == "work":
    app.worker_main(["--quiet", "worker", "--concurrency=5", "--without-mingle", f"--hostname=worker{os.getpid()}"])
else:
    for _ in range(int(sys.argv[1])):
        job.delay("v" * 200)
