package client

import (
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/hex"
	"encoding/pem"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
)

// Trust configures how the control plane is verified: by its CA certificate, or by that
// certificate's SHA-256 fingerprint. The zero value uses the system roots.
type Trust struct {
	CA          []byte // PEM
	Fingerprint string // of the CA's DER encoding, in a form that api.ParseFingerprint accepts
	// AnyTime ignores certificate validity periods when verifying by Fingerprint, so
	// that a machine with a wrong clock can fetch the time. Do not send secrets through such a
	// client.
	AnyTime bool
	// VerifyAt, unless it is zero, replaces the current time when the server's certificate is verified by CA.
	VerifyAt time.Time
	// Pair is the client certificate and key of a node. To change it, create a new
	// Client.
	Pair *tls.Certificate
	// OnChange, unless it is nil, makes the client follow rotations of the CA. The client switches to
	// the control plane's new CA certificates, and passes them to OnChange in PEM form. OnChange must
	// not call the client. To keep the certificates across restarts, save the latest ones and pass
	// them as Learned.
	OnChange func(ca []byte)
	Learned  []byte // PEM certificates from OnChange; if set, they are trusted instead of CA or Fingerprint
}

// certificates returns the trusted CA certificates in PEM form. It is empty if there are none yet.
func (t Trust) certificates() []byte {
	if len(t.Learned) > 0 {
		return t.Learned
	}
	return t.CA
}

// ErrUntrusted is wrapped by the error of a call to a server that does not match
// Trust.Fingerprint. No part of the request was sent.
var ErrUntrusted = errors.New("the server does not match the pinned CA")

// TLSConfig returns the TLS configuration that t describes, or an error if its CA or fingerprint is
// malformed.
func (t Trust) TLSConfig() (*tls.Config, error) {
	conf := &tls.Config{MinVersion: tls.VersionTLS13}
	if t.Pair != nil {
		conf.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return t.Pair, nil }
	}
	var pins []string
	roots := x509.NewCertPool()
	if ca := t.certificates(); len(ca) > 0 {
		if !roots.AppendCertsFromPEM(ca) {
			return nil, errors.New("the CA is not a PEM certificate")
		}
		pins = musterFingerprints(ca)
	} else if t.Fingerprint != "" {
		pin, err := api.ParseFingerprint(t.Fingerprint)
		if err != nil {
			return nil, err
		}
		pins = []string{pin}
	}
	switch {
	case len(t.CA) > 0:
		conf.RootCAs = roots
		if !t.VerifyAt.IsZero() {
			conf.Time = func() time.Time { return t.VerifyAt }
		}
	case t.Fingerprint != "":
		conf.InsecureSkipVerify = true // verifyPinned verifies instead
		conf.VerifyConnection = func(cs tls.ConnectionState) error { return verifyPinned(cs, pins, t.AnyTime) }
	}
	// The client names the CAs that it trusts through ALPN, so that the server can choose a
	// certificate that one of them has signed.
	if len(pins) > 0 {
		conf.NextProtos = []string{"http/1.1"} // the transport adds h2
		for _, pin := range pins {
			conf.NextProtos = append(conf.NextProtos, api.CAProtocolPrefix+pin)
		}
	}
	return conf, nil
}

// musterFingerprints returns the fingerprints of muster's CAs among PEM certificates.
func musterFingerprints(certificates []byte) (all []string) {
	for block, rest := pem.Decode(certificates); block != nil; block, rest = pem.Decode(rest) {
		if c, err := x509.ParseCertificate(block.Bytes); err == nil && strings.HasPrefix(c.Subject.CommonName, api.CANamePrefix) {
			all = append(all, fingerprintOf(c))
		}
	}
	return all
}

func fingerprintOf(c *x509.Certificate) string {
	sum := sha256.Sum256(c.Raw)
	return hex.EncodeToString(sum[:])
}

// verifyPinned checks that the server's chain ends in a CA with one of the wanted fingerprints. It
// runs before the request is sent, also on resumed connections. If anyTime is set, the chain is
// verified as of the start of the server certificate's validity, not at the current time.
func verifyPinned(cs tls.ConnectionState, want []string, anyTime bool) error {
	if len(cs.PeerCertificates) == 0 {
		return ErrUntrusted
	}
	roots, intermediates := x509.NewCertPool(), x509.NewCertPool()
	found := false
	for _, cert := range cs.PeerCertificates {
		if slices.Contains(want, fingerprintOf(cert)) {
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
	if _, err := cs.PeerCertificates[0].Verify(o); err != nil {
		return fmt.Errorf("%w: %w", ErrUntrusted, err)
	}
	return nil
}
