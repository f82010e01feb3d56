package norikv

import (
	"crypto/x509"
	"encoding/pem"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestCredentialsSavedOnWindows(t *testing.T) {
	server := httptest.NewTLSServer(nil)
	server.Close()
	key, err := x509.MarshalPKCS8PrivateKey(server.TLS.Certificates[0].PrivateKey)
	check(t, err, nil)
	save := func(start, label string, der []byte, encoding *strings.Replacer) string {
		file := filepath.Join(t.TempDir(), "file.pem")
		text := encoding.Replace(string(pem.EncodeToMemory(&pem.Block{Type: label, Bytes: der})))
		check(t, os.WriteFile(file, []byte(start+text), 0o600), nil)
		return file
	}

	crlf := strings.NewReplacer("\n", " \r\n")
	cert := save("\ufeff", "CERTIFICATE", server.Certificate().Raw, crlf)
	settings := TLS{CAFile: cert, CertFile: cert, KeyFile: save("\ufeff", "PRIVATE KEY", key, crlf)}
	c, err := New([]string{"node:7447"}, WithTLS(settings), WithToken("\ufefftoken \r\n"))
	check(t, err, nil)
	defer c.Close()
	equal(t, c.metadata.Get("authorization")[0], "Bearer token")

	// An empty pattern matches between any two characters, so this produces UTF-16BE.
	settings.KeyFile = save("\xfe\xff", "PRIVATE KEY", key, strings.NewReplacer("", "\x00"))
	_, err = New([]string{"node:7447"}, WithTLS(settings))
	equal(t, err != nil && strings.Contains(err.Error(), "UTF-16"), true)
}
