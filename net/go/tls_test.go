// A CA file that changes while the client runs.

package annulus_test

import (
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"math/big"
	"net"
	"os"
	"path/filepath"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"annulus.invalid/annulus"
	"annulus.invalid/annulus/internal/login"
)

// selfSigned returns the settings of a server, and the content of a CA file that accepts it as node1.
func selfSigned() (*tls.Config, []byte) {
	public, private, err := ed25519.GenerateKey(nil)
	template := &x509.Certificate{SerialNumber: big.NewInt(1), DNSNames: []string{"node1"}, NotAfter: time.Now().Add(time.Hour)}
	der := must(x509.CreateCertificate(rand.Reader, template, template, must(public, err), private))
	server := &tls.Config{Certificates: []tls.Certificate{{Certificate: [][]byte{der}, PrivateKey: private}}}
	return server, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})
}

func TestCAFileThatEndsInsideABlockIsRefused(t *testing.T) {
	_, ca := selfSigned()
	path := filepath.Join(t.TempDir(), "ca.pem")
	for size := range len(ca) + 1 {
		must(0, os.WriteFile(path, slices.Concat([]byte("# A comment\n"), ca, ca[:size]), 0o600))
		complete := size == 0 || size >= len(ca)-1 // The last newline is optional.
		if _, err := login.OpenCAFile(path); (err == nil) != complete {
			t.Errorf("%d of %d bytes of the second certificate: error %v", size, len(ca), err)
		}
	}
}

func TestNewConnectionsUseTheLastUsableCAFile(t *testing.T) {
	oldServer, oldCA := selfSigned()
	newServer, newCA := selfSigned()
	path := filepath.Join(t.TempDir(), "ca.pem")
	must(0, os.WriteFile(path, oldCA, 0o600))
	var server atomic.Pointer[tls.Config]
	server.Store(oldServer)
	var socket atomic.Value
	m := newMock(func(int) *mockReply { return absent }, "a")
	config := annulus.Config{CAFile: path, Timeout: patience, ConnectTimeout: patience}
	config.DialContext = func(context.Context, string, string) (net.Conn, error) {
		near, far := net.Pipe()
		socket.Store(far)
		go m.serve(1, tls.Server(far, server.Load()))
		return near, nil
	}
	client := must(annulus.Connect(ctx, "node1", &config))
	defer client.Close()
	ns := must(client.Namespace(ctx, "default"))
	reconnect := func() {
		t.Helper()
		socket.Load().(net.Conn).Close()
		is(t, errorOf(ns.Get(ctx, "k")), annulus.ErrNotFound)
	}

	server.Store(newServer)
	for _, content := range [][]byte{newCA, nil, slices.Concat(oldCA, newCA[:100])} {
		must(0, os.WriteFile(path, content, 0o600))
		reconnect()
	}
	must(0, os.Remove(path))
	reconnect()
}
