package pki

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"os"
	"slices"
	"sync/atomic"
	"time"

	"muster.internal/internal/proto/textfile"
)

// A SiteCertificate is a server certificate from the site's own CA, which browsers
// trust. Another program renews its files.
type SiteCertificate struct {
	certFile, keyFile string
	current           atomic.Pointer[tls.Certificate]

	// Host, if set, is a name that a renewed certificate must cover.
	Host string

	loaded [2][]byte // the contents of certFile and keyFile when the certificate in use was loaded
}

// OpenSiteCertificate loads a PEM certificate chain and its key. It does not check the
// validity period, because an expired certificate must not keep musterd from serving
// machines; see CheckValidity.
func OpenSiteCertificate(certFile, keyFile string) (*SiteCertificate, error) {
	s := &SiteCertificate{certFile: certFile, keyFile: keyFile}
	_, err := s.load(func(*x509.Certificate) error { return nil })
	return s, err
}

// Leaf returns the certificate in use.
func (s *SiteCertificate) Leaf() *x509.Certificate { return s.current.Load().Leaf }

// Config returns a TLS configuration that serves the current certificate. It does not
// request a client certificate, so browsers never prompt for one.
func (s *SiteCertificate) Config() *tls.Config {
	return &tls.Config{
		MinVersion:     tls.VersionTLS13,
		GetCertificate: func(*tls.ClientHelloInfo) (*tls.Certificate, error) { return s.current.Load(), nil },
	}
}

// CheckValidity returns an error if the certificate in use is outside its validity period.
func (s *SiteCertificate) CheckValidity(now time.Time) error { return s.checkValidity(s.Leaf(), now) }

func (s *SiteCertificate) checkValidity(leaf *x509.Certificate, now time.Time) error {
	if now.Before(leaf.NotBefore) || now.After(leaf.NotAfter) {
		return fmt.Errorf("%s is valid only from %s to %s; renew it or correct the clock",
			s.certFile, leaf.NotBefore.Format(time.RFC3339), leaf.NotAfter.Format(time.RFC3339))
	}
	return nil
}

// Reload switches to the certificate in the files if they have changed, and reports
// whether it did. On an error, for example when the certificate has been renewed but its key not
// yet, the previous certificate stays in use. Calls must not overlap.
func (s *SiteCertificate) Reload(now time.Time) (changed bool, err error) {
	return s.load(func(leaf *x509.Certificate) error {
		if s.Host != "" && leaf.VerifyHostname(s.Host) != nil {
			return fmt.Errorf("%s does not cover %s", s.certFile, s.Host)
		}
		return s.checkValidity(leaf, now)
	})
}

// load reads the certificate and key files. If they have changed, and the function check accepts the
// certificate, it starts to serve that certificate.
//
// It detects a change by content, because modification times miss a replaced symbolic link or a
// restored file.
func (s *SiteCertificate) load(check func(*x509.Certificate) error) (changed bool, err error) {
	var files [2][]byte
	for i, name := range []string{s.certFile, s.keyFile} {
		if files[i], err = textfile.From(os.ReadFile(name)); err != nil {
			return false, err
		}
	}
	if s.current.Load() != nil && slices.EqualFunc(files[:], s.loaded[:], bytes.Equal) {
		return false, nil
	}
	pair, err := tls.X509KeyPair(files[0], files[1])
	if err != nil {
		return false, fmt.Errorf("%s and %s are not a PEM certificate and its unencrypted key: %w", s.certFile, s.keyFile, err)
	}
	if len(pair.Leaf.DNSNames)+len(pair.Leaf.IPAddresses) == 0 {
		return false, fmt.Errorf("the first certificate in %s has no subject alternative name, so browsers would reject it", s.certFile)
	}
	if err := check(pair.Leaf); err != nil {
		return false, err
	}
	s.loaded = files
	s.current.Store(&pair)
	return true, nil
}
