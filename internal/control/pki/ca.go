package pki

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/sha256"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/hex"
	"encoding/pem"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"time"

	"muster.internal/api"
)

// CertificateFile is the name of the file, in an Authority's directory, that holds a copy of the trusted
// CA certificates.
const CertificateFile = "ca.pem"

// A CA is one version of an installation's self-signed certificate authority.
type CA struct {
	Version     int64
	Certificate *x509.Certificate
	Key         *ecdsa.PrivateKey // nil if the private key has been lost
	Retired     bool
}

// NewCA creates a self-signed CA. latestNow is the latest that the real time could be now. The CA's
// expiry is computed from it, so that a clock that is behind does not shorten the CA's lifetime.
func NewCA(version int64, latestNow time.Time) (CA, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return CA{}, err
	}
	serial, err := serialNumber()
	if err != nil {
		return CA{}, err
	}
	name := api.CANamePrefix
	if version > 1 { // each version needs its own name, because some TLS libraries look up an issuer by name only
		name = fmt.Sprint(name, " ", version)
	}
	t := &x509.Certificate{
		SerialNumber: serial, Subject: pkix.Name{CommonName: name},
		NotBefore: validFrom, NotAfter: laterOf(latestNow, EarliestTime).Add(caTTL),
		IsCA: true, BasicConstraintsValid: true, MaxPathLenZero: true,
		KeyUsage: x509.KeyUsageCertSign | x509.KeyUsageCRLSign,
	}
	der, err := x509.CreateCertificate(rand.Reader, t, t, key.Public(), key)
	if err != nil {
		return CA{}, err
	}
	cert, err := x509.ParseCertificate(der)
	return CA{Version: version, Certificate: cert, Key: key}, err
}

// ParseCA parses a PEM certificate and its PKCS #8 private key. Pass a nil key for a CA whose key is lost.
func ParseCA(certificate, key []byte) (ca CA, err error) {
	block, _ := pem.Decode(certificate)
	if block == nil {
		return ca, errors.New("the certificate is not in PEM format")
	}
	if ca.Certificate, err = x509.ParseCertificate(block.Bytes); err != nil {
		return ca, err
	}
	if key == nil {
		return ca, nil
	}
	parsed, err := x509.ParsePKCS8PrivateKey(key)
	if err != nil {
		return ca, err
	}
	ca.Key, _ = parsed.(*ecdsa.PrivateKey)
	if ca.Key == nil || !ca.Key.PublicKey.Equal(ca.Certificate.PublicKey) {
		return ca, errors.New("the key does not belong to the certificate")
	}
	return ca, nil
}

// PEM returns the certificate in PEM format.
func (ca CA) PEM() []byte { return EncodeCertificate(ca.Certificate.Raw) }

// Fingerprint returns the hex SHA-256 of the DER-encoded certificate.
func (ca CA) Fingerprint() string {
	sum := sha256.Sum256(ca.Certificate.Raw)
	return hex.EncodeToString(sum[:])
}

// ReadDirectory returns the CAs that dir's CertificateFile lists, without their keys. The file does not
// record versions, so every CA has Version 1. A missing file gives no CAs and no error.
func ReadDirectory(dir string) (all []CA, err error) {
	file := filepath.Join(dir, CertificateFile)
	certificates, err := os.ReadFile(file)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, err
	}
	for block, rest := pem.Decode(certificates); block != nil; block, rest = pem.Decode(rest) {
		cert, err := x509.ParseCertificate(block.Bytes)
		if err != nil {
			return nil, fmt.Errorf("%s is damaged: %w; restore it, or remove it if the database has the CA", file, err)
		}
		all = append(all, CA{Version: 1, Certificate: cert})
	}
	return all, nil
}

// Find searches a list for the CA that has the same certificate as ca.
func Find(all []CA, ca CA) (CA, bool) {
	i := slices.IndexFunc(all, func(other CA) bool { return other.Certificate.Equal(ca.Certificate) })
	if i < 0 {
		return CA{}, false
	}
	return all[i], true
}
