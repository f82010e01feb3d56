"""TLS settings, and the diagnosis of failed handshakes."""

import codecs
import contextlib
import re
import socket
import ssl
from dataclasses import dataclass
from pathlib import Path

import grpc

# The client preface of HTTP/2 and an empty SETTINGS frame (RFC 9113, section 3.4).
_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes([0, 0, 0, 4, 0, 0, 0, 0, 0])


@dataclass(frozen=True)
class TLS:
    """TLS settings. The PEM files are read for each new connection, so they can be rotated."""

    # The authority that issued the server certificates. The default is gRPC's trust store.
    ca_file: str | Path | None = None
    # The client certificate and its private key, if the cluster requires them.
    cert_file: str | Path | None = None
    key_file: str | Path | None = None
    # The name to verify in server certificates. The default is the host of the endpoint.
    server_name: str | None = None

    def __post_init__(self) -> None:
        if (self.cert_file is None) != (self.key_file is None):
            raise ValueError("cert_file and key_file must be set together")


def trim_token(token: str) -> str:
    """Removes the byte order mark and the white space that a token file may contain."""
    return token.removeprefix("\ufeff").strip()


def check_credentials(tls: TLS | None, token: str | None) -> None:
    """Raises TypeError or ValueError for credentials that cannot work with any server."""
    if not isinstance(tls, TLS | None):
        raise TypeError('tls must be a TLS object, as in tls=TLS("ca.pem"); '
                        f"got {type(tls).__name__}")
    if not isinstance(token, str | None):
        raise TypeError('token must be a str, as in token=Path("app.token").read_text(); '
                        f"got {type(token).__name__}")
    if token is not None and not re.fullmatch("[ -~]*", trim_token(token)):
        raise ValueError("token must be one line of ASCII text; "
                         "a token file must be saved and read as UTF-8, not as UTF-16")
    if tls is None:
        return
    for name, path, label in (("ca_file", tls.ca_file, "certificate"),
                              ("cert_file", tls.cert_file, "certificate"),
                              ("key_file", tls.key_file, "private key")):
        if path is not None and f"{label.upper()}-----".encode() not in _read_pem(path):
            raise ValueError(f"{name} {str(path)!r} contains no {label} in PEM format; "
                             "a PEM file must be saved as UTF-8, not as UTF-16")
    try:
        _context(tls)
    except ssl.SSLError as error:
        raise ValueError(f"the TLS files are invalid or do not match: {error}") from None


def load_credentials(tls: TLS) -> grpc.ChannelCredentials:
    """Raises OSError if the files are unreadable, incomplete or do not match."""
    # gRPC accepts invalid files, and later fails to connect without stating the cause.
    _context(tls)
    return grpc.ssl_channel_credentials(*(None if path is None else _read_pem(path)
                                          for path in (tls.ca_file, tls.key_file, tls.cert_file)))


def diagnose(endpoint: str, tls: TLS | None, timeout: float) -> str | None:
    """Connects to an endpoint, and returns why the handshake is rejected. Returns None if the
    handshake succeeds or the endpoint is unreachable.

    gRPC reports a rejected handshake with the same status as a node that is down, and the wording
    of its message depends on the release.
    """
    host, _, port = endpoint.rpartition(":")
    host = host.strip("[]")

    def connect() -> socket.socket:
        return socket.create_connection((host, int(port)), timeout)

    def accepts_plaintext() -> bool:
        with contextlib.suppress(OSError), connect() as plain:
            return _speaks_http2(plain)
        return False

    try:
        context = _context(tls)
    except OSError:
        # The files are being replaced, and the next attempt reports that.
        return None
    try:
        name = tls and tls.server_name or host
        with connect() as plain, context.wrap_socket(plain, server_hostname=name) as secure:
            if tls is None:
                return "the server requires TLS, but the client has no tls argument"
            if secure.selected_alpn_protocol() != "h2":
                return "the server does not support HTTP/2; use the gRPC port"
            # In TLS 1.3, the server rejects a client certificate after the handshake has returned.
            _speaks_http2(secure)
    except ssl.SSLCertVerificationError as error:
        return f"the server certificate is not trusted: {error.verify_message}"
    except (ssl.SSLError, ConnectionResetError, BrokenPipeError) as error:
        if tls is None:
            return None
        if accepts_plaintext():
            return "the server does not use TLS"
        # A server that is restarting also closes connections, so only an explicit rejection counts.
        if type(error) is ssl.SSLError and error.reason != "UNEXPECTED_EOF_WHILE_READING":
            return f"the handshake was rejected; check the client certificate: {error}"
    except OSError:
        pass
    return None


def _read_pem(path: str | Path) -> bytes:
    # gRPC's TLS library skips a PEM block that follows a byte order mark.
    return Path(path).read_bytes().replace(codecs.BOM_UTF8, b"")


def _context(tls: TLS | None) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.set_alpn_protocols(["h2"])
    if tls is None:
        # This handshake only tests whether the server uses TLS, and no data follows it.
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    elif tls.ca_file is None:
        context.load_default_certs()
    else:
        context.load_verify_locations(tls.ca_file)
    if tls and tls.cert_file:
        context.load_cert_chain(tls.cert_file, tls.key_file, password="")
    return context


def _speaks_http2(connection: socket.socket) -> bool:
    """Returns whether the server responds to the preface with a SETTINGS frame."""
    connection.sendall(_PREFACE)
    return connection.recv(9)[3:4] == b"\x04"
