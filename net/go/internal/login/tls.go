// TLS, with a certificate authority from the application or from a login's fingerprint.

package login

import (
	"bytes"
	"context"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"net"
	"time"
)

// nodeName is in every certificate that a cluster issues to its nodes.
const nodeName = "node.annulus.internal"

// ErrInsecure reports a connection on which the secret would be exposed.
var ErrInsecure = errors.New("a secret is sent only over TLS or to a loopback address: " +
	"use a login with ?ca=FINGERPRINT, or configure a CA")

// Secure makes a socket to address ready for HELLO. It uses TLS if base is not nil or the login has a fingerprint.
func (l *Login) Secure(ctx context.Context, socket net.Conn, address string, base *tls.Config) (net.Conn, error) {
	if base == nil && l.Fingerprint == nil {
		if peer, isTCP := socket.RemoteAddr().(*net.TCPAddr); l.Credential != nil && !(isTCP && peer.IP.IsLoopback()) {
			return nil, ErrInsecure
		}
		return socket, nil
	}
	config := &tls.Config{}
	if base != nil {
		config = base.Clone()
	}
	config.MinVersion, config.NextProtos = tls.VersionTLS13, []string{"annulus"}
	if config.RootCAs == nil && l.Fingerprint != nil {
		// The trust anchor arrives with the handshake, so the built-in verification cannot know it.
		config.ServerName, config.InsecureSkipVerify = nodeName, true
		next := config.VerifyConnection
		config.VerifyConnection = func(state tls.ConnectionState) error {
			if err := verify(state.PeerCertificates, l.Fingerprint); err != nil {
				return &tls.CertificateVerificationError{UnverifiedCertificates: state.PeerCertificates, Err: err}
			}
			if next != nil {
				return next(state)
			}
			return nil
		}
	} else if config.ServerName == "" {
		config.ServerName, _, _ = net.SplitHostPort(address)
	}
	stream := tls.Client(socket, config)
	return stream, stream.HandshakeContext(ctx)
}

// verify checks a chain, which crypto/tls guarantees not to be empty.
func verify(chain []*x509.Certificate, fingerprint []byte) error {
	options := x509.VerifyOptions{DNSName: nodeName, Roots: x509.NewCertPool(), Intermediates: x509.NewCertPool()}
	found := false
	for _, certificate := range chain[1:] {
		if hash := sha256.Sum256(certificate.RawSubjectPublicKeyInfo); bytes.Equal(hash[:], fingerprint) {
			options.Roots.AddCert(timeless(certificate))
			found = true
		} else {
			options.Intermediates.AddCert(timeless(certificate))
		}
	}
	if !found {
		return errors.New("the server's certificate authority does not match the login's fingerprint")
	}
	_, err := timeless(chain[0]).Verify(options)
	return err
}

// timeless returns a copy that is valid now, because built-in certificates do not depend on clocks.
func timeless(certificate *x509.Certificate) *x509.Certificate {
	clone := *certificate
	clone.NotBefore, clone.NotAfter = time.Time{}, time.Now().Add(time.Hour)
	return &clone
}
