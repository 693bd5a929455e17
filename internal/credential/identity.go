package credential

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"time"

	"muster.internal/internal/sys/atomicfile"
)

// An Identity is a machine's key pair and the certificate that the control plane issued
// for it. The private key never leaves the machine. Both are stored in one file, so
// that a power loss cannot separate them.
type Identity struct {
	Key *ecdsa.PrivateKey
	// Certificate is nil until the first one is issued.
	Certificate *x509.Certificate
}

// NewIdentity generates a key pair on P-256, as the control plane requires.
func NewIdentity() (Identity, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	return Identity{Key: key}, err
}

// ErrDamaged means that the file of a credential or an identity is empty, truncated or otherwise unusable.
var ErrDamaged = errors.New("is damaged")

// LoadIdentity reads a machine's key pair and certificate. It returns fs.ErrNotExist if
// the file is missing, and ErrDamaged if its content is unusable.
func LoadIdentity(path string) (Identity, error) {
	var id Identity
	text, err := os.ReadFile(path)
	if err != nil {
		return id, err
	}
	incomplete := fmt.Errorf("%s %w", path, ErrDamaged)
	keyBlock, rest := pem.Decode(text)
	if keyBlock == nil {
		return id, incomplete
	}
	parsed, err := x509.ParsePKCS8PrivateKey(keyBlock.Bytes)
	if err != nil {
		return id, incomplete // the parse error could quote the key
	}
	key, ok := parsed.(*ecdsa.PrivateKey)
	if !ok {
		return id, incomplete
	}
	id.Key = key
	certificateBlock, _ := pem.Decode(rest)
	if certificateBlock == nil {
		return id, nil // no certificate has been issued yet
	}
	id, err = id.With(certificateBlock.Bytes)
	if err != nil {
		return Identity{}, fmt.Errorf("%w: %w", incomplete, err)
	}
	return id, nil
}

// With returns the identity (key pair and certificate) with a new DER certificate,
// which must match its key.
func (id Identity) With(certificate []byte) (Identity, error) {
	c, err := x509.ParseCertificate(certificate)
	if err != nil {
		return id, fmt.Errorf("cannot parse the certificate: %w", err)
	}
	if !id.Key.PublicKey.Equal(c.PublicKey) {
		return id, errors.New("the certificate does not match this machine's key pair")
	}
	id.Certificate = c
	return id, nil
}

// WithPEM is like With, but takes a PEM certificate as returned by the control plane.
func (id Identity) WithPEM(certificate string) (Identity, error) {
	block, _ := pem.Decode([]byte(certificate))
	if block == nil {
		return id, errors.New("the control plane's response contains no certificate")
	}
	return id.With(block.Bytes)
}

// Store writes the identity to a file that only its owner can read.
func (id Identity) Store(path string) error {
	key, err := x509.MarshalPKCS8PrivateKey(id.Key)
	if err != nil {
		return err
	}
	text := pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key})
	if id.Certificate != nil {
		text = append(text, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: id.Certificate.Raw})...)
	}
	return atomicfile.Replace(path, text, 0o600)
}

// Request returns a PEM certificate request for the key (RFC 2986, RFC 7468).
func (id Identity) Request() (string, error) {
	der, err := x509.CreateCertificateRequest(rand.Reader, &x509.CertificateRequest{}, id.Key)
	return string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE REQUEST", Bytes: der})), err
}

// TLS returns the identity as a TLS client certificate.
func (id Identity) TLS() *tls.Certificate {
	return &tls.Certificate{Certificate: [][]byte{id.Certificate.Raw}, PrivateKey: id.Key, Leaf: id.Certificate}
}

// NodeID returns the node that the certificate identifies, or "" if there is no
// certificate.
func (id Identity) NodeID() string {
	if id.Certificate == nil {
		return ""
	}
	return id.Certificate.Subject.CommonName
}

// Fresh reports whether more than half of the certificate's lifetime remains, so that
// it needs no renewal.
func (id Identity) Fresh(now time.Time) bool {
	c := id.Certificate
	return c != nil && now.Before(c.NotBefore.Add(c.NotAfter.Sub(c.NotBefore)/2))
}

// Valid reports whether the certificate exists and has not expired.
func (id Identity) Valid(now time.Time) bool {
	return id.Certificate != nil && now.Before(id.Certificate.NotAfter)
}

// VerificationTime returns the time as of which a node verifies the control plane's certificate, given the
// reading of its own clock. That clock may be years ahead, so the result is at most the time at which the
// control plane issued the node's certificate. Each renewal advances it, so expired server certificates
// are still refused in the end. It is zero if the node has no certificate.
func (id Identity) VerificationTime(now time.Time) time.Time {
	if id.Certificate == nil {
		return time.Time{}
	}
	if now.Before(id.Certificate.NotBefore) {
		return now
	}
	return id.Certificate.NotBefore
}

// Drop removes a credential or identity file, if it exists.
func Drop(path string) error {
	if err := os.Remove(path); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return nil
}
