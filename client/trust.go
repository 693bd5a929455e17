package client

import (
	"crypto/sha256"
	"crypto/subtle"
	"crypto/tls"
	"crypto/x509"
	"encoding/hex"
	"errors"
	"fmt"
	"strings"
)

// Trust configures how the control plane is verified: by its CA certificate, or by that
// certificate's SHA-256 fingerprint. The zero value uses the system roots.
type Trust struct {
	CA          []byte // PEM
	Fingerprint string // 64 hex digits, of the CA's DER encoding; a "sha256:" prefix, colons and case are ignored
	// AnyTime ignores certificate validity periods when verifying by Fingerprint, so
	// that a machine with a wrong clock can fetch the time. Do not send secrets with
	// it.
	AnyTime bool
	// Pair is the client certificate and key of a node. To change it, create a new
	// Client.
	Pair *tls.Certificate
}

// ErrUntrusted is wrapped by the error of a call to a server that does not match
// Trust.Fingerprint. No part of the request was sent.
var ErrUntrusted = errors.New("the server does not match the pinned CA")

func (t Trust) tlsConfig() (*tls.Config, error) {
	conf := &tls.Config{MinVersion: tls.VersionTLS13}
	if t.Pair != nil {
		conf.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return t.Pair, nil }
	}
	switch {
	case len(t.CA) > 0:
		conf.RootCAs = x509.NewCertPool()
		if !conf.RootCAs.AppendCertsFromPEM(t.CA) {
			return nil, errors.New("the CA is not a PEM certificate")
		}
	case t.Fingerprint != "":
		digits := strings.TrimPrefix(strings.ToLower(strings.TrimSpace(t.Fingerprint)), "sha256:")
		want, err := hex.DecodeString(strings.ReplaceAll(digits, ":", ""))
		if err != nil || len(want) != sha256.Size {
			return nil, fmt.Errorf("%q is not a SHA-256 fingerprint of 64 hex digits", t.Fingerprint)
		}
		conf.InsecureSkipVerify = true // verifyPinned verifies instead
		conf.VerifyConnection = func(cs tls.ConnectionState) error { return verifyPinned(cs, want, t.AnyTime) }
	}
	return conf, nil
}

// verifyPinned checks that the server's chain ends in the CA with fingerprint want. It
// runs before the request is sent, also on resumed connections.
func verifyPinned(cs tls.ConnectionState, want []byte, anyTime bool) error {
	if len(cs.PeerCertificates) == 0 {
		return ErrUntrusted
	}
	roots, intermediates := x509.NewCertPool(), x509.NewCertPool()
	found := false
	for _, cert := range cs.PeerCertificates {
		sum := sha256.Sum256(cert.Raw)
		if subtle.ConstantTimeCompare(sum[:], want) == 1 {
			roots.AddCert(cert)
			found = true
			continue
		}
		intermediates.AddCert(cert)
	}
	if !found {
		return fmt.Errorf("%w: no certificate in its chain has the expected fingerprint", ErrUntrusted)
	}
	o := x509.VerifyOptions{DNSName: cs.ServerName, Roots: roots, Intermediates: intermediates}
	if anyTime {
		o.CurrentTime = cs.PeerCertificates[0].NotBefore
	}
	_, err := cs.PeerCertificates[0].Verify(o)
	if err != nil {
		return fmt.Errorf("%w: %w", ErrUntrusted, err)
	}
	return nil
}
