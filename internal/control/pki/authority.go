// Package pki is the control plane's certificate authority. It keeps the CA and the server
// certificate in a directory, and issues and verifies the client certificates of nodes.
package pki

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/hex"
	"encoding/pem"
	"errors"
	"fmt"
	"io/fs"
	"math/big"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"muster.internal/internal/sys/atomicfile"
)

// Certificate lifetimes. The server certificate is renewed automatically; the CA
// outlives the machines that pin it.
const (
	caTTL     = 20 * 365 * 24 * time.Hour
	serverTTL = 365 * 24 * time.Hour
	renewAt   = serverTTL / 3 // remaining lifetime at which to renew
	backdated = time.Hour     // node certificates, for replicas whose clocks are behind
)

// EarliestTime is a time that had passed when this program was written. A clock that reads
// less is wrong.
var EarliestTime = time.Date(2026, 1, 1, 0, 0, 0, 0, time.UTC)

// validFrom starts the validity of a new CA. The server certificate starts with its CA, so a
// client whose clock is behind accepts both, whatever the control plane's clock read when it
// issued them. A later start would protect nothing.
var validFrom = time.Unix(0, 0)

// An Authority is the self-signed CA of one installation. It also keeps the server
// certificate renewed. Machines trust only this CA.
type Authority struct {
	dir         string
	now, latest func() time.Time
	names       []string // DNS names and addresses of the server
	cert        *x509.Certificate
	key         *ecdsa.PrivateKey
	pem         []byte

	mu     sync.Mutex
	server *tls.Certificate
}

// OpenAuthority loads the CA from dir, creating it on first start. The server
// certificate covers names and the loopback addresses. now is the control plane's clock, and
// latest the latest time that it may really be, at which clients must still accept the server.
func OpenAuthority(dir string, names []string, now, latest func() time.Time) (*Authority, error) {
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return nil, err
	}
	a := &Authority{dir: dir, now: now, latest: latest, names: serverNames(names)}
	err := a.load()
	if errors.Is(err, fs.ErrNotExist) {
		err = a.create()
	}
	if err != nil {
		return nil, fmt.Errorf("certificate authority in %s: %w", dir, err)
	}
	if _, err := a.serverCertificate(); err != nil {
		return nil, fmt.Errorf("server certificate in %s: %w", dir, err)
	}
	return a, nil
}

func serverNames(names []string) []string {
	all := append([]string{"localhost", "127.0.0.1", "::1"}, names...)
	for i, n := range all {
		all[i] = strings.ToLower(strings.Trim(n, "[]"))
	}
	slices.Sort(all)
	return slices.DeleteFunc(slices.Compact(all), func(n string) bool { return n == "" })
}

// PEM returns the CA certificate in PEM format.
func (a *Authority) PEM() []byte { return a.pem }

// Fingerprint returns the hex SHA-256 of the DER-encoded CA certificate. Operators
// compare it, and enrollment tokens carry it.
func (a *Authority) Fingerprint() string {
	sum := sha256.Sum256(a.cert.Raw)
	return hex.EncodeToString(sum[:])
}

// Config returns the server's TLS configuration. The certificate chain includes the CA,
// so a client can pin the CA by fingerprint alone.
func (a *Authority) Config() *tls.Config {
	return &tls.Config{
		MinVersion: tls.VersionTLS13,
		// Client certificates are verified per request, not in the handshake, because
		// an expired one may still request a renewal. Listing the CA keeps browsers
		// from prompting users for a certificate.
		ClientAuth:     tls.RequestClientCert,
		ClientCAs:      a.certPool(),
		GetCertificate: func(*tls.ClientHelloInfo) (*tls.Certificate, error) { return a.serverCertificate() },
	}
}

// Expiry returns when the CA certificate and the current server certificate expire.
func (a *Authority) Expiry() (ca, server time.Time) {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.cert.NotAfter, a.server.Leaf.NotAfter
}

// certPool returns a pool that contains only the CA.
func (a *Authority) certPool() *x509.CertPool {
	p := x509.NewCertPool()
	p.AddCert(a.cert)
	return p
}

func (a *Authority) load() error {
	certPEM, err := os.ReadFile(filepath.Join(a.dir, "ca.pem"))
	if errors.Is(err, fs.ErrNotExist) && a.fileExists("ca.key") && a.fileExists("server.pem") { // not just an interrupted first start
		return fmt.Errorf("ca.key exists but ca.pem is missing; restore ca.pem, or remove both to create a new CA that every machine must then be made to trust")
	}
	if err != nil {
		return err
	}
	keyPEM, err := os.ReadFile(filepath.Join(a.dir, "ca.key"))
	if err != nil {
		if errors.Is(err, fs.ErrNotExist) { // never silently replace an existing CA
			return fmt.Errorf("ca.pem exists but its key is missing; restore ca.key, or remove both to create a new CA that every machine must then be made to trust")
		}
		return err
	}
	pair, err := tls.X509KeyPair(certPEM, keyPEM)
	if err != nil {
		return err
	}
	key, ok := pair.PrivateKey.(*ecdsa.PrivateKey)
	if !ok {
		return errors.New("ca.key is not an ECDSA key")
	}
	a.cert, a.key, a.pem = pair.Leaf, key, certPEM
	return nil
}

func (a *Authority) fileExists(file string) bool {
	_, err := os.Lstat(filepath.Join(a.dir, file))
	return err == nil
}

func (a *Authority) create() error {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return err
	}
	serial, err := serialNumber()
	if err != nil {
		return err
	}
	t := &x509.Certificate{
		SerialNumber: serial, Subject: pkix.Name{CommonName: "muster CA"},
		NotBefore: validFrom, NotAfter: a.horizon().Add(caTTL),
		IsCA: true, BasicConstraintsValid: true, MaxPathLenZero: true,
		KeyUsage: x509.KeyUsageCertSign | x509.KeyUsageCRLSign,
	}
	der, err := x509.CreateCertificate(rand.Reader, t, t, key.Public(), key)
	if err != nil {
		return err
	}
	if err := writeKey(filepath.Join(a.dir, "ca.key"), key); err != nil {
		return err
	}
	// Write the certificate last: its presence marks the CA as complete.
	if err := atomicfile.Replace(filepath.Join(a.dir, "ca.pem"), EncodeCertificate(der), 0o644); err != nil {
		return err
	}
	return a.load()
}

// serverCertificate returns the server certificate from memory or disk, issuing a new
// one if necessary.
func (a *Authority) serverCertificate() (*tls.Certificate, error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.server != nil && a.isCurrent(a.server) { // runs for every connection; issuer and names were checked on load
		return a.server, nil
	}
	certFile, keyFile := filepath.Join(a.dir, "server.pem"), filepath.Join(a.dir, "server.key")
	notAfter := a.horizon().Add(serverTTL)
	if stored, err := tls.LoadX509KeyPair(certFile, keyFile); err == nil {
		if a.isUsable(&stored) {
			a.server = &stored
			return a.server, nil
		}
		notAfter = laterOf(notAfter, stored.Leaf.NotAfter) // the clock may have been set back
	}
	pair, err := a.issueServerCertificate(certFile, keyFile, notAfter)
	if err != nil {
		if a.server != nil && a.now().Before(a.server.Leaf.NotAfter) {
			return a.server, nil // keep serving if renewal fails, e.g. on a full disk
		}
		return nil, err
	}
	a.server = pair
	return pair, nil
}

func (a *Authority) isUsable(c *tls.Certificate) bool {
	return c.Leaf != nil && a.isCurrent(c) && c.Leaf.CheckSignatureFrom(a.cert) == nil && slices.Equal(certificateNames(c.Leaf), a.names)
}

// isCurrent reports whether a certificate starts with its CA and is not yet due for renewal.
func (a *Authority) isCurrent(c *tls.Certificate) bool {
	return a.horizon().Before(c.Leaf.NotAfter.Add(-renewAt)) && c.Leaf.NotBefore.Equal(a.cert.NotBefore)
}

// horizon returns the time from which the lifetimes of the CA and the server certificate count.
func (a *Authority) horizon() time.Time { return laterOf(a.latest(), EarliestTime) }

func laterOf(a, b time.Time) time.Time {
	if a.After(b) {
		return a
	}
	return b
}

func certificateNames(c *x509.Certificate) []string {
	names := slices.Clone(c.DNSNames)
	for _, ip := range c.IPAddresses {
		names = append(names, ip.String())
	}
	slices.Sort(names)
	return names
}

func (a *Authority) issueServerCertificate(certFile, keyFile string, notAfter time.Time) (*tls.Certificate, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, err
	}
	serial, err := serialNumber()
	if err != nil {
		return nil, err
	}
	t := &x509.Certificate{
		SerialNumber: serial, Subject: pkix.Name{CommonName: "musterd"},
		NotBefore: a.cert.NotBefore, NotAfter: notAfter,
		KeyUsage: x509.KeyUsageDigitalSignature, ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth},
		BasicConstraintsValid: true,
	}
	for _, n := range a.names {
		if ip := net.ParseIP(n); ip != nil {
			t.IPAddresses = append(t.IPAddresses, ip)
		} else {
			t.DNSNames = append(t.DNSNames, n)
		}
	}
	der, err := x509.CreateCertificate(rand.Reader, t, a.cert, key.Public(), a.key)
	if err != nil {
		return nil, err
	}
	if err := writeKey(keyFile, key); err != nil {
		return nil, err
	}
	if err := atomicfile.Replace(certFile, append(EncodeCertificate(der), a.pem...), 0o644); err != nil {
		return nil, err
	}
	pair, err := tls.LoadX509KeyPair(certFile, keyFile)
	return &pair, err
}

func serialNumber() (*big.Int, error) {
	return rand.Int(rand.Reader, new(big.Int).Lsh(big.NewInt(1), 127))
}

// EncodeCertificate returns the PEM form of a DER-encoded certificate.
func EncodeCertificate(der []byte) []byte {
	return pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})
}

func writeKey(path string, key *ecdsa.PrivateKey) error {
	der, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		return err
	}
	return atomicfile.Replace(path, pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: der}), 0o600)
}
