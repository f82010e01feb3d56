"""An in-memory S3 server that follows AWS's documentation and injects faults.

It checks signatures and checksums, pages its listings with base64 tokens, and has storage classes,
expiration and Object Lock."""

import base64
import contextlib
import email.utils
import hashlib
import hmac
import http.server
import re
import socket
import ssl
import struct
import threading
import time
import urllib.parse

from support import harness

# Faults other than an HTTP status.
RESET, TRUNCATE, HANG, TRICKLE = "reset", "truncate", "hang", "trickle"

# The response to a listing has no entries.
EMPTY = "empty"

# TRICKLE sends an object over this period, which exceeds the timeout of a client's request.
TRICKLE_SECONDS = 12

BUCKET = "/bucket"
PAGE_SIZE = 5
ERROR_CODES = {400: "RequestTimeout", 403: "InvalidAccessKeyId", 404: "NoSuchKey", 503: "SlowDown"}
ARCHIVE_CLASSES = ("GLACIER", "DEEP_ARCHIVE")
DAY_SECONDS = 86400
OBJECT_BYTES_MAX = 5 << 30


class _Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def log_message(self, *_):
        pass

    def respond(self, status, body=b"", missing_bytes=0, code=None, headers=()):
        if status >= 400:
            code = code or ERROR_CODES.get(status, "Error")
            body = f"<Error><Code>{code}</Code></Error>".encode()
        self.send_response(status)
        for header in headers:
            self.send_header(*header)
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
        elif fault == EMPTY:
            self.respond(200, b"<ListBucketResult></ListBucketResult>")
        else:
            self.respond(fault)
        self.close_connection = True

    def describe(self, name, encode):
        if name.endswith("/"):
            return f"<CommonPrefixes><Prefix>{encode(name)}</Prefix></CommonPrefixes>"
        server = self.server
        modified = time.gmtime(server.modified.get(name, time.time()))
        return (f"<Contents><Key>{encode(name)}</Key>"
                f"<LastModified>{time.strftime('%Y-%m-%dT%H:%M:%S.000Z', modified)}</LastModified>"
                f"<Size>{len(server.objects.get(name, b''))}</Size>"
                f"<StorageClass>{server.storage_classes.get(name, 'STANDARD')}</StorageClass>"
                "</Contents>")

    def list_objects(self, query):
        prefix = query.get("prefix", "")
        # The first three bytes of a token are encoded as "++//".
        after = base64.b64decode(query.get("continuation-token", ""))[3:].decode()
        names = sorted({prefix + "".join(key[len(prefix):].partition("/")[:2])
                        for key in list(self.server.objects) if key.startswith(prefix)})
        names = [name for name in names if name > after]
        encode = urllib.parse.quote if query.get("encoding-type") == "url" else str
        page = "".join(self.describe(name, encode) for name in names[:PAGE_SIZE])
        if len(names) > PAGE_SIZE:
            token = base64.b64encode(b"\xfb\xef\xff" + names[PAGE_SIZE - 1].encode()).decode()
            page += ("<IsTruncated>true</IsTruncated>"
                     f"<NextContinuationToken>{token}</NextContinuationToken>")
        self.respond(200, f"<ListBucketResult>{page}</ListBucketResult>".encode())

    def authentication_error(self, url, body):
        """Returns the status and the code of the error, or None if the signature is valid."""
        server = self.server
        match = re.fullmatch(r"AWS4-HMAC-SHA256 Credential=([^/]*)/(\S*), ?SignedHeaders=(\S*), ?"
                             r"Signature=(\w*)", self.headers.get("Authorization", ""))
        if not match or match[1] != server.access_key:
            return 403, "InvalidAccessKeyId"
        if self.headers["x-amz-security-token"] != server.session_token:
            return 400, "ExpiredToken"
        _, scope, signed, signature = match.groups()
        required = {"host", *(name.lower() for name in self.headers
                              if name.lower().startswith("x-amz-"))}
        if not required <= set(signed.split(";")):
            return 403, "AccessDenied"
        query = urllib.parse.urlencode(
            sorted(urllib.parse.parse_qsl(url.query, keep_blank_values=True)),
            quote_via=urllib.parse.quote)
        canonical = "\n".join((self.command, url.path, query,
                               *(f"{name}:{self.headers[name]}" for name in signed.split(";")),
                               "", signed, hashlib.sha256(body).hexdigest()))
        key = f"AWS4{server.secret}".encode()
        for text in (*scope.split("/"), f"AWS4-HMAC-SHA256\n{self.headers['x-amz-date']}\n{scope}\n"
                                        f"{hashlib.sha256(canonical.encode()).hexdigest()}"):
            key = hmac.digest(key, text.encode(), "sha256")
        return None if key.hex() == signature else (403, "SignatureDoesNotMatch")

    def expiration_headers(self, key):
        seconds = self.server.expiration_of(key)
        if seconds is None or self.command not in self.server.methods_with_expiration:
            return ()
        date = email.utils.formatdate(seconds, usegmt=True)
        return (("x-amz-expiration", f'expiry-date="{date}", rule-id="test"'),)

    def download_headers(self, key):
        headers = self.expiration_headers(key)
        if key not in self.server.locked_until:
            return headers
        date = time.strftime("%Y-%m-%dT%H:%M:%S.000Z", time.gmtime(self.server.locked_until[key]))
        return (*headers, ("x-amz-object-lock-retain-until-date", date))

    def put_object(self, key, body):
        server = self.server
        checksum = self.headers["Content-MD5"]
        if checksum is None and server.object_lock:
            self.respond(400, code="InvalidRequest")
        elif checksum not in (None, base64.b64encode(hashlib.md5(body).digest()).decode()):
            self.respond(400, code="BadDigest")
        else:
            server.objects[key] = body
            server.modified[key] = time.time()
            if server.retention_days:
                server.locked_until[key] = time.time() + server.retention_days * DAY_SECONDS
            server.tagged.discard(key)
            server.storage_classes.pop(key, None)
            server.archived_tier.discard(key)
            self.respond(200, headers=self.expiration_headers(key))

    def get_object(self, key):
        server = self.server
        body = server.objects.get(key)
        if body is None:
            self.respond(404)
        elif server.storage_classes.get(key) in ARCHIVE_CLASSES or key in server.archived_tier:
            self.respond(403, code="InvalidObjectState")
        elif self.headers["Range"] is None:
            self.respond(200, body, headers=self.download_headers(key))
        elif not body:
            self.respond(416, code="InvalidRange")
        else:
            first, last = map(int, self.headers["Range"].removeprefix("bytes=").split("-"))
            self.respond(206, body[first:last + 1], headers=self.download_headers(key))

    def delete_object(self, key):
        if key in self.server.objects and self.server.object_lock and self.server.object_lock(key):
            self.respond(403, code="AccessDenied")
        else:
            self.server.objects.pop(key, None)
            self.respond(200)

    def dispatch(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        url = urllib.parse.urlsplit(self.path)
        key = url.path.removeprefix(BUCKET).lstrip("/")
        self.server.last_headers = str(self.headers)
        if error := self.authentication_error(url, body):
            self.respond(error[0], code=error[1])
        elif fault := self.server.choose_fault(self.command if key else "LIST", self.path):
            self.inject(fault, key)
        elif not key:
            self.list_objects(dict(urllib.parse.parse_qsl(url.query)))
        elif self.command == "PUT":
            self.put_object(key, body)
        elif self.command == "DELETE":
            self.delete_object(key)
        else:
            self.get_object(key)

    do_GET = do_PUT = do_DELETE = dispatch


class FaultyS3(http.server.ThreadingHTTPServer):
    """Serves requests until the test finishes. Pass `settings` to a node to use this server as its
    backup target. With `keys`, a support.keys.Keys object, the server uses TLS."""

    request_queue_size = 128

    def __init__(self, test, keys=None):
        super().__init__(("127.0.0.1", 0), _Handler)
        if keys:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(keys.directory / "server.pem", keys.directory / "server.key")
            self.socket = context.wrap_socket(self.socket, server_side=True,
                                              do_handshake_on_connect=False)
        self.objects = {}
        self.modified = {}
        self.storage_classes = {}
        # The objects of the class INTELLIGENT_TIERING that are in an archive tier.
        self.archived_tier = set()
        # Objects whose sizes are in `expiring_sizes` expire after this many days.
        self.expiration_days = None
        self.expiring_sizes = range(OBJECT_BYTES_MAX)
        # If set, only the objects in `tagged` expire. An upload removes the tag.
        self.expiration_needs_tag = False
        self.tagged = set()
        self.methods_with_expiration = ("GET", "PUT")
        # If set, uploads require a checksum, and object_lock(key) returns whether to reject the
        # deletion of an object.
        self.object_lock = None
        # The bucket's default retention period, and the Unix time at which each lock ends.
        self.retention_days = None
        self.locked_until = {}
        self.last_headers = ""
        self.access_key, self.secret = "key", "secret"
        self.choose_fault = lambda method, path: None
        self.closing = threading.Event()
        self.session_token = None
        self.credentials = harness.make_directory(f"s3-{self.server_port}") / "credentials"
        self.credentials.write_text("key\nsecret\n")
        self.target_settings = (
            "backup.target=s3://bucket/prefix",
            f"backup.s3.endpoint={'https' if keys else 'http'}://127.0.0.1:{self.server_port}")
        self.settings = (*self.target_settings, f"backup.s3.credentials_file={self.credentials}")
        threading.Thread(target=self.serve_forever, daemon=True).start()
        test.addCleanup(self.server_close)
        test.addCleanup(self.shutdown)
        test.addCleanup(self.closing.set)

    def handle_error(self, request, client_address):
        """Ignores broken connections, which the faults and killed nodes cause."""

    def expiration_of(self, key):
        """Returns the Unix time at which an object expires, or None."""
        if (self.expiration_days is None or len(self.objects[key]) not in self.expiring_sizes or
                (self.expiration_needs_tag and key not in self.tagged)):
            return None
        return self.modified[key] + self.expiration_days * DAY_SECONDS

    def pass_days(self, days):
        """Makes all objects older, and deletes the objects that have expired."""
        for key in list(self.objects):
            self.modified[key] -= days * DAY_SECONDS
            if key in self.locked_until:
                self.locked_until[key] -= days * DAY_SECONDS
            if (self.expiration_of(key) or float("inf")) <= time.time():
                del self.objects[key]

    @contextlib.contextmanager
    def injecting(self, choose_fault):
        """Calls choose_fault(method, path) for each request. It returns a fault, or None to serve
        the request. The method of a listing is LIST."""
        previous, self.choose_fault = self.choose_fault, choose_fault
        try:
            yield
        finally:
            self.choose_fault = previous
