#!/usr/bin/env python3
"""Follows the keys below a prefix, and keeps them in a JSON file that other programs read.

It needs only Python's standard library. To use the settings in your own program, call follow.
"""

import argparse
import http.client
import itertools
import json
import os
import pathlib
import re
import ssl
import sys
import time
import urllib.error
import urllib.parse
import urllib.request

SILENCE = 15  # seconds; a server that lives sends something at least every ten


def events(stream):
    """Yields id, name and data of each server-sent event. One that is cut off is left out."""
    fields = {}
    for line in stream:
        if line != b"\n":
            name, _, value = line.rstrip(b"\n").partition(b": ")
            fields[name] = value
            continue
        yield fields.get(b"id"), fields.get(b"event"), json.loads(fields.get(b"data", b"{}"))
        fields = {}


def follow(servers, prefix, login_file=None):
    """Yields all settings, at first and after each write. It never yields half of a write.

    The stream goes on through a failover. If its server fails, the next one continues after the last id.
    A login file takes the place of servers. It is read for each connection: it may have been replaced.
    """
    settings, since = {}, None
    for attempt in itertools.count():
        server, tls, headers = login_file, None, {}
        query = urllib.parse.urlencode({"prefix": prefix, **({"since": since} if since else {})})
        try:
            if login_file:
                login = dict(re.findall(r'^(\w+)="(.*)"$', login_file.read_text(), re.MULTILINE))
                tls = ssl.create_default_context(cafile=login_file)  # it refuses a file that is cut off
                servers = re.findall("[^,]+", "{virtual_address},{nodes},{monitors}".format(**login))
                headers = {"Authorization": "Bearer " + login["password"]}
            server = servers[attempt % len(servers)]
            request = urllib.request.Request(f"{'https' if tls else 'http'}://{server}/v1/watch?{query}", None, headers)
            with urllib.request.urlopen(request, timeout=SILENCE, context=tls) as stream:
                for revision, name, data in events(stream):
                    if name == b"error":
                        raise ConnectionError(data["detail"])  # the next request tells what to do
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
        except urllib.error.HTTPError as error:
            print(f"{server}: {error}", file=sys.stderr)
            if error.code in (400, 410):  # the changes since then are not kept: begin with all keys
                since = None
        except (OSError, http.client.HTTPException) as error:
            print(f"{server}: {error}", file=sys.stderr)
        time.sleep(0.5)


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--servers", default="127.0.0.1:8080,127.0.0.1:8081,127.0.0.1:8082", help="monitors or nodes")
    parser.add_argument("--prefix", default="config/")
    parser.add_argument("--login", type=pathlib.Path, help="a login file, in place of --servers")
    parser.add_argument("file")
    args = parser.parse_args()
    for settings in follow(args.servers.split(","), args.prefix, args.login):
        text = json.dumps(settings, sort_keys=True)
        with open(args.file + ".new", "w", encoding="utf-8") as new:
            print(text, file=new, flush=True)
            os.fsync(new.fileno())
        os.replace(new.name, args.file)  # a reader gets the old file or the new one
        print(text, flush=True)


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        pass
