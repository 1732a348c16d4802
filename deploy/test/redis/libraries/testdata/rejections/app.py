"""Sends its arguments as a command with redis-py, and prints the error."""

import os
import sys

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

# Recent versions retry by default.
client = redis.Redis.from_url(os.environ["REDIS_URL"], retry=Retry(NoBackoff(), 3), retry_on_error=[redis.ConnectionError])
try:
    client.execute_command(*sys.argv[1:])
except redis.ResponseError as error:
    print("rejected:", error)
