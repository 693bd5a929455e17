// Package pki is the control plane's certificate authority. It keeps the server
// certificate in a directory, and issues and verifies the client certificates of nodes.
// It also derives a CA for each module.
package pki

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"fmt"
	"math/big"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"muster.internal/api"
	"muster.internal/internal/sys/atomicfile"
)

// Certificate lifetimes. The server certificate is renewed automatically; the CA
// outlives the machines that are configured to trust it.
const (
	caTTL     = 20 * 365 * 24 * time.Hour
	serverTTL = 365 * 24 * time.Hour
	renewAt   = serverTTL / 3 // remaining lifetime at which to renew
	backdated = time.Hour     // how early a node certificate starts, in case a replica's clock is behind
)

// EarliestTime is a time that had passed when this program was written. A clock that reads
// less is wrong.
var EarliestTime = time.Date(2026, 1, 1, 0, 0, 0, 0, time.UTC)

// validFrom is the NotBefore time of every CA and server certificate. A client whose clock is behind
// therefore accepts them, whatever the control plane's clock read when it issued them. A later time
// would add no security.
var validFrom = time.Unix(0, 0)

// An Authority is the CA of one installation, in all its versions. It also keeps the
// server certificate renewed.
//
// Every version that is not retired is trusted, by clients and for nodes' certificates. The newest
// version signs node certificates. The oldest trusted version signs the server certificate, because
// every client already has it. A client can list the versions that it trusts in the TLS handshake.
// If that list lacks the issuer of the server certificate, for example because the client missed a
// whole rotation, the client gets a server certificate from a version that it listed.
type Authority struct {
	// NodeTTL is the lifetime of new node certificates. Only a simulation changes it.
	NodeTTL time.Duration

	dir         string
	now, latest func() time.Time
	names       []string // DNS names and addresses of the server
	cas         atomic.Pointer[versions]

	mu       sync.Mutex
	server   *tls.Certificate
	serving  CA                         // the version of the CA that issued the certificate above
	others   map[int64]*tls.Certificate // server certificates from other versions of the CA, by version
	exported string                     // the digest of the certificates in dir
}

// versions is an immutable snapshot of all versions of the CA.
type versions struct {
	all, trusted []CA     // oldest first
	protocols    []string // the ALPN name by which a client lists all[i]
	pool         *x509.CertPool
	pem          []byte // the certificates of the trusted versions
	digest       string
}

// OpenAuthority returns an Authority with the given versions of the CA, oldest first, and writes the
// trusted ones' certificates to dir. The server certificate covers the given names and the loopback
// addresses. The function now is the control plane's clock. Because that clock may be wrong, the
// lifetime of the server certificate counts from the result of the function latest, which must be an
// upper bound of the real time.
func OpenAuthority(dir string, names []string, cas []CA, now, latest func() time.Time) (*Authority, error) {
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return nil, err
	}
	a := &Authority{
		NodeTTL: api.CertificateTTL,
		dir:     dir, now: now, latest: latest, names: serverNames(names), others: map[int64]*tls.Certificate{},
	}
	_, err := a.Update(cas)
	return a, err
}

// Update switches to the given versions of the CA, oldest first, and reports whether the set of trusted
// versions has changed. The switch takes effect even if Update then fails to write the certificate files.
func (a *Authority) Update(cas []CA) (changed bool, err error) {
	if len(cas) == 0 || cas[len(cas)-1].Key == nil {
		return false, errors.New("the CA's key cannot be decrypted with this master key; restore the database from a backup, or run musterd adopt-master-key")
	}
	next := &versions{all: cas, pool: x509.NewCertPool()}
	for _, ca := range cas {
		next.protocols = append(next.protocols, api.CAProtocolPrefix+ca.Fingerprint())
		if !ca.Retired {
			next.trusted = append(next.trusted, ca)
			next.pem = append(next.pem, ca.PEM()...)
			next.pool.AddCert(ca.Certificate)
		}
	}
	next.digest = api.CADigest(next.pem)
	a.mu.Lock()
	defer a.mu.Unlock()
	if prev := a.cas.Load(); prev == nil || prev.digest != next.digest {
		changed = true
		a.cas.Store(next)
		clear(a.others)
	}
	if _, err := a.defaultCertificate(); err != nil {
		return changed, fmt.Errorf("server certificate in %s: %w", a.dir, err)
	}
	if err := a.export(next); err != nil {
		return changed, fmt.Errorf("cannot write a copy of the CA certificate: %w", err)
	}
	return changed, nil
}

// export writes the trusted CA certificates to a file in a.dir. It writes nothing if the file is
// current, so that musterd can start on a full disk.
func (a *Authority) export(cas *versions) error {
	if a.exported == cas.digest {
		return nil
	}
	file := filepath.Join(a.dir, CertificateFile)
	if have, _ := os.ReadFile(file); !bytes.Equal(have, cas.pem) {
		if err := atomicfile.Replace(file, cas.pem, 0o644); err != nil {
			return err
		}
	}
	a.exported = cas.digest
	return nil
}

// serverNames returns names and the loopback names, normalized, sorted and without duplicates.
func serverNames(names []string) []string {
	all := append([]string{"localhost", "127.0.0.1", "::1"}, names...)
	for i, n := range all {
		all[i] = strings.ToLower(strings.Trim(n, "[]"))
	}
	slices.Sort(all)
	return slices.DeleteFunc(slices.Compact(all), func(n string) bool { return n == "" })
}

// PEM returns the trusted CA certificates in PEM format, oldest first.
func (a *Authority) PEM() []byte { return a.cas.Load().pem }

// Digest returns the hash of the trusted CA certificates, as computed by api.CADigest.
func (a *Authority) Digest() string { return a.cas.Load().digest }

// Fingerprint returns the fingerprint of the CA that signed the server certificate. Operators
// use it to verify the server when they first connect.
func (a *Authority) Fingerprint() string { return a.servingCA().Fingerprint() }

func (a *Authority) servingCA() CA {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.serving
}

// Newest returns the version that signs node certificates.
func (a *Authority) Newest() CA {
	all := a.cas.Load().all
	return all[len(all)-1]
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
		GetCertificate: a.serverCertificate,
	}
}

// Expiry returns when the CA certificate and the current server certificate expire.
func (a *Authority) Expiry() (ca, server time.Time) {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.serving.Certificate.NotAfter, a.server.Leaf.NotAfter
}

// certPool returns a pool that contains only the trusted CAs.
func (a *Authority) certPool() *x509.CertPool { return a.cas.Load().pool }

// serverCertificate returns the server certificate for a client. A client may list the CA versions that it
// trusts as ALPN protocols; see api.CAProtocolPrefix. If the list lacks the issuer of the default
// certificate, the client gets a certificate from the newest listed version that still has its key.
func (a *Authority) serverCertificate(hello *tls.ClientHelloInfo) (*tls.Certificate, error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	standard, err := a.defaultCertificate()
	if err != nil {
		return nil, err
	}
	if hello == nil {
		return standard, nil
	}
	cas := a.cas.Load()
	var issuer *CA
	for i, ca := range cas.all {
		if !slices.Contains(hello.SupportedProtos, cas.protocols[i]) {
			continue
		}
		if ca.Version == a.serving.Version {
			return standard, nil
		}
		if ca.Key != nil {
			issuer = &ca
		}
	}
	if issuer == nil {
		return standard, nil
	}
	pair := a.others[issuer.Version]
	if pair == nil || !a.isCurrent(pair, *issuer) {
		if pair, err = a.issueServerCertificate(*issuer, a.horizon().Add(serverTTL)); err != nil {
			return nil, err
		}
		a.others[issuer.Version] = pair
	}
	return pair, nil
}

// defaultCertificate returns the server certificate from memory or disk, issuing a new
// one if necessary. The caller must hold a.mu.
func (a *Authority) defaultCertificate() (*tls.Certificate, error) {
	trusted := a.cas.Load().trusted
	_, isTrusted := Find(trusted, a.serving)
	// This runs for every connection, so it does not check the certificate's signature and host names
	// again. They were checked when the certificate was loaded.
	if isTrusted && a.isCurrent(a.server, a.serving) {
		return a.server, nil
	}
	certFile, keyFile := filepath.Join(a.dir, "server.pem"), filepath.Join(a.dir, "server.key")
	notAfter := a.horizon().Add(serverTTL)
	oldestWithKey := slices.IndexFunc(trusted, func(ca CA) bool { return ca.Key != nil })
	issuer := trusted[oldestWithKey]
	// Prefer the stored certificate. It may come from an older CA whose key has been lost.
	if stored, err := tls.LoadX509KeyPair(certFile, keyFile); err == nil {
		for _, ca := range trusted {
			if ca.Version <= issuer.Version && a.isUsable(&stored, ca) {
				a.server, a.serving = &stored, ca
				return a.server, nil
			}
		}
		notAfter = laterOf(notAfter, stored.Leaf.NotAfter) // never expire earlier, even if the clock was set back
	}
	pair, err := a.issueServerCertificate(issuer, notAfter)
	if err != nil {
		return nil, err
	}
	// A running server carries on with a certificate that it cannot store, e.g. on a full disk.
	if err := storePair(certFile, keyFile, pair); err != nil && a.server == nil {
		return nil, err
	}
	a.server, a.serving = pair, issuer
	return pair, nil
}

// isUsable reports whether ca issued the stored certificate c, and c can still be served.
func (a *Authority) isUsable(c *tls.Certificate, ca CA) bool {
	if !a.isCurrent(c, ca) || c.Leaf.CheckSignatureFrom(ca.Certificate) != nil {
		return false
	}
	// A CA without its key cannot issue a replacement, so keep c even if the server's names have changed.
	return ca.Key == nil || slices.Equal(certificateNames(c.Leaf), a.names)
}

// isCurrent reports whether a server certificate from ca needs no renewal: it has enough lifetime left,
// and the same NotBefore time as ca. If ca has lost its key, the certificate is current until it expires.
func (a *Authority) isCurrent(c *tls.Certificate, ca CA) bool {
	if ca.Key == nil {
		return a.now().Before(c.Leaf.NotAfter)
	}
	return a.horizon().Before(c.Leaf.NotAfter.Add(-renewAt)) && c.Leaf.NotBefore.Equal(ca.Certificate.NotBefore)
}

// horizon returns the time from which the lifetime of the server certificate counts.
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

func (a *Authority) issueServerCertificate(ca CA, notAfter time.Time) (*tls.Certificate, error) {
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
		NotBefore: ca.Certificate.NotBefore, NotAfter: notAfter,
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
	der, err := x509.CreateCertificate(rand.Reader, t, ca.Certificate, key.Public(), ca.Key)
	if err != nil {
		return nil, err
	}
	leaf, err := x509.ParseCertificate(der)
	return &tls.Certificate{Certificate: [][]byte{der, ca.Certificate.Raw}, PrivateKey: key, Leaf: leaf}, err
}

// serialNumber returns a random certificate serial number of 127 bits.
func serialNumber() (*big.Int, error) {
	return rand.Int(rand.Reader, new(big.Int).Lsh(big.NewInt(1), 127))
}

// EncodeCertificate returns the PEM form of a DER-encoded certificate.
func EncodeCertificate(der []byte) []byte {
	return pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})
}

func storePair(certFile, keyFile string, pair *tls.Certificate) error {
	der, err := x509.MarshalPKCS8PrivateKey(pair.PrivateKey)
	if err != nil {
		return err
	}
	if err := atomicfile.Replace(keyFile, pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: der}), 0o600); err != nil {
		return err
	}
	leaf, ca := pair.Certificate[0], pair.Certificate[1]
	return atomicfile.Replace(certFile, append(EncodeCertificate(leaf), EncodeCertificate(ca)...), 0o644)
}
