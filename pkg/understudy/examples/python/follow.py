#!/usr/bin/env python3
"""Mirrors the keys under a prefix into a JSON file for other programs to read.

It needs a local proxy and only the standard library. To use the settings in your own program, call follow.
"""

import argparse
import contextlib
import http.client
import json
import os
import pathlib
import sys
import time
import urllib.parse


def events(stream):
    """Yields the ID, name and data of each server-sent event, skipping a truncated one."""
    fields = {}
    for line in stream:
        if line != b"\n":
            name, _, value = line.rstrip(b"\n").partition(b": ")
            fields[name] = value
            continue
        yield fields.get(b"id"), fields.get(b"event"), json.loads(fields.get(b"data", b"{}"))
        fields = {}


def follow(proxy, password, prefix):
    """Yields all settings, initially and after each write. It never yields a partial write.

    The stream continues through a failover. After a longer outage or a restart of the proxy, it resumes from the last ID.
    """
    settings, since = {}, None
    while True:
        query = urllib.parse.urlencode({"prefix": prefix, **({"since": since} if since else {})})
        try:
            with contextlib.closing(http.client.HTTPConnection(proxy, timeout=30)) as connection:
                connection.request("GET", "/v1/watch?" + query, headers={"Authorization": "Bearer " + password})
                stream = connection.getresponse()
                if stream.status in (400, 410):  # The history is gone, so restart from a snapshot.
                    since = None
                if stream.status != 200:
                    raise ConnectionError(stream.read().decode())
                for revision, name, data in events(stream):
                    if name == b"error":
                        raise ConnectionError(data["detail"])  # The next request's status determines how to recover.
                    if data.get("first"):
                        settings = {}
                    for change in data.get("items", []) + data.get("changes", []):
                        key = change["key"].removeprefix(prefix)
                        if change.get("deleted"):
                            settings.pop(key, None)
                        else:
                            settings[key] = change["value"] if "value" in change else {"base64": change["base64"]}
                    since = revision or since
                    if name == b"batch" or data.get("last"):
                        yield dict(settings)
        except (OSError, http.client.HTTPException) as error:
            print(f"watch failed: {error}", file=sys.stderr)
        time.sleep(0.5)


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--proxy", default="127.0.0.1:7379", help="the address of understudy proxy")
    parser.add_argument("--prefix", default="config/")
    parser.add_argument("--password-file", type=pathlib.Path, help="the proxy's local password file, if it has one")
    parser.add_argument("file")
    args = parser.parse_args()

    password = args.password_file.read_text().strip() if args.password_file else ""
    for settings in follow(args.proxy, password, args.prefix):
        text = json.dumps(settings, sort_keys=True)
        with open(args.file + ".new", "w", encoding="utf-8") as new:
            print(text, file=new, flush=True)
            os.fsync(new.fileno())
        os.replace(new.name, args.file)  # Readers see either the old file or the new one.
        print(text, flush=True)


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        pass
