package norikv

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"strings"
	"sync/atomic"

	"google.golang.org/grpc/credentials"
)

// TLS holds the settings for [WithTLS]. The PEM files are read for each new connection, so they can
// be rotated while the client is running.
type TLS struct {
	// CAFile contains the authority that issued the server certificates. The default is the
	// system's trust store.
	CAFile string

	// CertFile and KeyFile contain the client certificate and its private key, if any.
	CertFile, KeyFile string

	// ServerName is the name to verify in server certificates. The default is the endpoint's host.
	ServerName string
}

// byteOrderMark starts the files that some Windows programs save.
const byteOrderMark = "\ufeff"

// readPEM reads a file that must contain a PEM block. It removes byte order marks, because
// encoding/pem silently skips a block that follows one.
func readPEM(path, label string) ([]byte, error) {
	text, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}
	if !bytes.Contains(text, []byte(strings.ToUpper(label)+"-----")) {
		return nil, fmt.Errorf("%s contains no %s in PEM format; a PEM file must be saved as UTF-8, not as UTF-16",
			path, label)
	}
	return bytes.ReplaceAll(text, []byte(byteOrderMark), nil), nil
}

func (t *TLS) load() (*tls.Config, error) {
	config := &tls.Config{ServerName: t.ServerName, MinVersion: tls.VersionTLS12}
	if t.CAFile != "" {
		pem, err := readPEM(t.CAFile, "certificate")
		if err != nil {
			return nil, err
		}
		config.RootCAs = x509.NewCertPool()
		if !config.RootCAs.AppendCertsFromPEM(pem) {
			return nil, fmt.Errorf("%s contains no certificate in PEM format", t.CAFile)
		}
	}
	if (t.CertFile == "") != (t.KeyFile == "") {
		return nil, errors.New("CertFile and KeyFile must be set together")
	}
	if t.CertFile != "" {
		certPEM, err := readPEM(t.CertFile, "certificate")
		if err != nil {
			return nil, err
		}
		keyPEM, err := readPEM(t.KeyFile, "private key")
		if err != nil {
			return nil, err
		}
		cert, err := tls.X509KeyPair(certPEM, keyPEM)
		if err != nil {
			return nil, err
		}
		// Unlike Certificates, this callback also presents a certificate of an authority that the
		// server does not list, so that the server rejects it instead of seeing an anonymous client.
		config.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
			return &cert, nil
		}
	}
	return config, nil
}

// handshaker implements the transport credentials of one conn. It records why a handshake was
// rejected, because gRPC reports a rejection with the same status as an unreachable server.
type handshaker struct {
	// settings is nil if the client does not use TLS.
	settings  *TLS
	rejection *atomic.Pointer[error]
}

func (h handshaker) ClientHandshake(ctx context.Context, authority string, raw net.Conn) (
	net.Conn, credentials.AuthInfo, error) {
	h.rejection.Store(nil)
	if h.settings == nil {
		return &alertConn{Conn: raw, rejection: h.rejection}, nil, nil
	}
	config, err := h.settings.load()
	if err != nil {
		// This is not a rejection, because the files can be unusable while they are being rotated.
		return nil, nil, err
	}
	secure, info, err := credentials.NewTLS(config).ClientHandshake(ctx, authority, raw)
	if err != nil {
		var network net.Error
		interrupted := ctx.Err() != nil || errors.As(err, &network) ||
			errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF)
		if isAlert(err) || !interrupted {
			h.rejection.Store(&err)
		} else if acceptsPlaintext(ctx, raw.RemoteAddr()) {
			err = errors.New("the server does not use TLS")
			h.rejection.Store(&err)
		}
		return nil, nil, err
	}
	return &alertConn{Conn: secure, rejection: h.rejection}, info, nil
}

// acceptsPlaintext reports whether a server speaks HTTP/2 without TLS. Such a gateway responds to a
// handshake by closing the connection, and so does a load balancer whose backends are down.
func acceptsPlaintext(ctx context.Context, address net.Addr) bool {
	const (
		preface       = "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
		emptySettings = "\x00\x00\x00\x04\x00\x00\x00\x00\x00"
	)
	ctx, cancel := context.WithTimeout(ctx, silenceLimit/2)
	defer cancel()
	probe, err := new(net.Dialer).DialContext(ctx, address.Network(), address.String())
	if err != nil {
		return false
	}
	go func() {
		<-ctx.Done()
		probe.Close()
	}()
	if _, err := io.WriteString(probe, preface+emptySettings); err != nil {
		return false
	}
	// The first frame of a server is also SETTINGS. Only its length, in three bytes, can differ.
	header := make([]byte, len(emptySettings))
	_, err = io.ReadFull(probe, header)
	return err == nil && string(header[3:]) == emptySettings[3:]
}

func (h handshaker) Info() credentials.ProtocolInfo {
	if h.settings == nil {
		return credentials.ProtocolInfo{SecurityProtocol: "insecure"}
	}
	return credentials.ProtocolInfo{SecurityProtocol: "tls"}
}

func (handshaker) ServerHandshake(net.Conn) (net.Conn, credentials.AuthInfo, error) {
	return nil, nil, errors.New("norikv: not a server")
}

func (h handshaker) Clone() credentials.TransportCredentials { return h }

func (handshaker) OverrideServerName(string) error { return nil }

// errHTTPPort is the only rejection that does not cause ErrTLS. nginx also responds with HTTP/1 to
// plaintext on a port that requires TLS.
var errHTTPPort = errors.New("this is an HTTP port, or a proxy that requires TLS; " +
	"the gRPC port is 7447 by default")

// alertConn records a TLS alert or an HTTP/1 response that is the first data from the server.
type alertConn struct {
	net.Conn
	rejection *atomic.Pointer[error]
	started   bool
}

func (c *alertConn) Read(p []byte) (int, error) {
	const alertRecord = "\x15\x03"
	n, err := c.Conn.Read(p)
	if !c.started {
		c.started = true
		if isAlert(err) {
			// In TLS 1.3, the client completes its handshake before the server verifies it.
			rejection := fmt.Errorf("the server requires a valid client certificate: %w", err)
			c.rejection.Store(&rejection)
		} else if bytes.HasPrefix(p[:n], []byte(alertRecord)) {
			rejection := errors.New("the server requires TLS; create the client with WithTLS")
			c.rejection.Store(&rejection)
		} else if bytes.HasPrefix(p[:n], []byte("HTTP/1.")) {
			c.rejection.Store(&errHTTPPort)
		}
	}
	return n, err
}

// isAlert reports whether err is a TLS alert from either side.
func isAlert(err error) bool {
	var op *net.OpError
	return errors.As(err, &op) && (op.Op == "remote error" || op.Op == "local error")
}
