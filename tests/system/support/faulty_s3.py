"""An in-memory S3 server that injects faults. It does not check signatures."""

import contextlib
import http.server
import socket
import struct
import threading
import time
import urllib.parse

from support import harness

# Faults other than an HTTP status.
RESET, TRUNCATE, HANG, TRICKLE = "reset", "truncate", "hang", "trickle"

# TRICKLE sends an object over this period, which exceeds the timeout of a client's request.
TRICKLE_SECONDS = 12

BUCKET = "/bucket"
PAGE_SIZE = 5
ERROR_CODES = {400: "RequestTimeout", 403: "InvalidAccessKeyId", 404: "NoSuchKey", 503: "SlowDown"}


class _Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def log_message(self, *_):
        pass

    def respond(self, status, body=b"", missing_bytes=0):
        if status >= 400 and not body:
            body = f"<Error><Code>{ERROR_CODES.get(status, 'Error')}</Code></Error>".encode()
        self.send_response(status)
        self.send_header("Content-Length", len(body) + missing_bytes)
        self.end_headers()
        self.wfile.write(body)

    def trickle(self, body):
        self.respond(200, missing_bytes=len(body))
        for byte in body:
            time.sleep(TRICKLE_SECONDS / len(body))
            self.wfile.write(bytes([byte]))

    def inject(self, fault, key):
        if fault == TRICKLE:
            self.trickle(self.server.objects[key])
        elif fault == HANG:
            self.server.closing.wait()
        elif fault == RESET:
            self.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            self.connection.close()
        elif fault == TRUNCATE:
            self.respond(200, b"<", missing_bytes=100)
        else:
            self.respond(fault)
        self.close_connection = True

    def list_objects(self, query):
        prefix = query.get("prefix", "")
        entries = sorted({prefix + "".join(key[len(prefix):].partition("/")[:2])
                          for key in list(self.server.objects) if key.startswith(prefix)})
        entries = [entry for entry in entries if entry > query.get("continuation-token", "")]
        page = "".join(f"<CommonPrefixes><Prefix>{entry}</Prefix></CommonPrefixes>"
                       if entry.endswith("/") else f"<Contents><Key>{entry}</Key></Contents>"
                       for entry in entries[:PAGE_SIZE])
        if len(entries) > PAGE_SIZE:
            page += ("<IsTruncated>true</IsTruncated><NextContinuationToken>"
                     f"{entries[PAGE_SIZE - 1]}</NextContinuationToken>")
        self.respond(200, f"<ListBucketResult>{page}</ListBucketResult>".encode())

    def has_valid_session_token(self):
        token = self.headers["x-amz-security-token"]
        is_signed = "x-amz-security-token" in self.headers.get("Authorization", "")
        return token == self.server.session_token and is_signed == (token is not None)

    def dispatch(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        url = urllib.parse.urlsplit(self.path)
        key = url.path.removeprefix(BUCKET).lstrip("/")
        objects = self.server.objects
        if not self.has_valid_session_token():
            self.respond(400, b"<Error><Code>ExpiredToken</Code></Error>")
        elif fault := self.server.choose_fault(self.command if key else "LIST", self.path):
            self.inject(fault, key)
        elif not key:
            self.list_objects(dict(urllib.parse.parse_qsl(url.query)))
        elif self.command == "PUT":
            objects[key] = body
            self.respond(200)
        elif self.command == "DELETE":
            objects.pop(key, None)
            self.respond(200)
        else:
            self.respond(200 if key in objects else 404, objects.get(key, b""))

    do_GET = do_PUT = do_DELETE = dispatch


class FaultyS3(http.server.ThreadingHTTPServer):
    """Serves requests until the test finishes. Pass `settings` to a node to use this server as its
    backup target."""

    request_queue_size = 128

    def __init__(self, test):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.objects = {}
        self.choose_fault = lambda method, path: None
        self.closing = threading.Event()
        self.session_token = None
        self.credentials = harness.make_directory(f"s3-{self.server_port}") / "credentials"
        self.credentials.write_text("key\nsecret\n")
        self.settings = ("backup.target=s3://bucket/prefix",
                         f"backup.s3.endpoint=http://127.0.0.1:{self.server_port}",
                         f"backup.s3.credentials_file={self.credentials}")
        threading.Thread(target=self.serve_forever, daemon=True).start()
        test.addCleanup(self.server_close)
        test.addCleanup(self.shutdown)
        test.addCleanup(self.closing.set)

    def handle_error(self, request, client_address):
        """Ignores broken connections, which the faults and killed nodes cause."""

    @contextlib.contextmanager
    def injecting(self, choose_fault):
        """Calls choose_fault(method, path) for each request. It returns a fault, or None to serve
        the request. The method of a listing is LIST."""
        previous, self.choose_fault = self.choose_fault, choose_fault
        try:
            yield
        finally:
            self.choose_fault = previous
