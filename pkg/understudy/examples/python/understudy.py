"""A minimal Understudy client for Python 3.9 or later."""

import http.client
import pathlib
import re
import ssl
import time
import uuid


class Client:
    def __init__(self, login_file=None, addresses=()):
        self.login_file, self.addresses, self.failures = login_file, addresses, 0

    def open(self, method, path, body=None, headers=None):
        """Sends one request to the current address and returns the response stream."""
        headers, addresses, tls = {"Connection": "close", **(headers or {})}, self.addresses, None
        if self.login_file:  # Reread it, because it may have been replaced.
            login = dict(re.findall(r'^(\w+)="(.*)"$', pathlib.Path(self.login_file).read_text(), re.M))
            tls = ssl.create_default_context(cafile=self.login_file)
            addresses = re.findall("[^,]+", "{virtual_address},{nodes},{monitors}".format(**login))
            headers |= {"Host": "understudy.internal", "Authorization": "Bearer " + login["password"]}
        conn = http.client.HTTPConnection(addresses[self.failures % len(addresses)], timeout=2)
        conn.connect()
        if tls:
            conn.sock = tls.wrap_socket(conn.sock, server_hostname=headers["Host"])
        conn.sock.settimeout(15)  # A failover can buffer a request for 10 s.
        conn.request(method, path, body, headers)
        return conn.getresponse()

    def request(self, method, path, body=None, headers=None, retry_for=60):
        """Tries each address in turn and returns the status and body."""
        if method != "GET":  # All attempts share one key, so the write is applied once.
            headers = {"Idempotency-Key": uuid.uuid4().hex, **(headers or {})}
        deadline = time.monotonic() + retry_for
        while True:
            try:
                with self.open(method, path, body, headers) as response:
                    if response.status in (503, 504):
                        raise ConnectionError(response.read().decode())
                    return response.status, response.read()
            except (OSError, http.client.HTTPException):
                self.failures += 1
                if time.monotonic() > deadline:
                    raise
                time.sleep(0.2)
