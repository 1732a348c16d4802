"""A minimal Understudy client for Python 3.9 or later. Use one Client per thread."""

import collections
import http.client
import pathlib
import re
import ssl
import time
import urllib.parse
import uuid

Response = collections.namedtuple("Response", "status headers body")


class Client:
    def __init__(self, login_file=None, addresses=()):
        self.login_file, self.addresses = login_file, addresses
        self.failures = 0  # selects the address
        self.connection = None

    def connect(self):
        """Returns a new connection to the current address, and the headers that it needs."""
        addresses, headers, tls = self.addresses, {}, None
        if self.login_file:  # Reread it, because it may have been replaced.
            login = dict(re.findall(r'^(\w+)="(.*)"$', pathlib.Path(self.login_file).read_text(), re.M))
            tls = ssl.create_default_context(cafile=self.login_file)
            addresses = re.findall("[^,]+", "{virtual_address},{nodes},{monitors}".format(**login))
            headers = {"Host": "understudy.internal", "Authorization": "Bearer " + login["password"]}

        connection = http.client.HTTPConnection(addresses[self.failures % len(addresses)], timeout=2)
        connection.auto_open = False  # It would reconnect without TLS.
        connection.connect()
        if tls:
            connection.sock = tls.wrap_socket(connection.sock, server_hostname=headers["Host"])
        connection.sock.settimeout(15)  # A failover can buffer a request for 10 s.
        return connection, headers

    def open(self, method, path):
        """Sends one request on a connection of its own, and returns the response stream."""
        connection, headers = self.connect()
        connection.request(method, path, headers={"Connection": "close", **headers})
        return connection.getresponse()

    def request(self, method, path, body=None, headers=None, retry_for=60):
        """Tries each address in turn and returns a Response."""
        headers = dict(headers or {})
        if method != "GET":  # All attempts share one key, so the write is applied once.
            headers.setdefault("Idempotency-Key", uuid.uuid4().hex)

        deadline = time.monotonic() + retry_for
        while True:
            try:
                if not self.connection or not self.connection.sock:
                    self.connection, self.login_headers = self.connect()
                self.connection.request(method, path, body, headers | self.login_headers)
                response = self.connection.getresponse()
                if response.status in (503, 504):
                    raise ConnectionError(response.read().decode())
                return Response(response.status, response.headers, response.read())
            except (OSError, http.client.HTTPException):
                if self.connection:
                    self.connection.close()
                self.failures += 1
                if time.monotonic() > deadline:
                    raise
                time.sleep(0.2)


def key_path(key, map_name="default", **query):
    """Returns the path for a key, which may contain any character."""
    path = f"/v1/maps/{map_name}/kv/{urllib.parse.quote(key, safe='')}"
    return f"{path}?{urllib.parse.urlencode(query)}" if query else path
