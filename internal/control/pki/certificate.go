package pki

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"

	"muster.internal/api"
	"muster.internal/internal/credential"
)

// Sign issues a node certificate from the given CA. The certificate's subject names the node and
// its agent's API key; revoking that API key invalidates the certificate. Only the public key is
// taken from the signing request csr.
func (a *Authority) Sign(ca CA, csr, nodeID, keyID string) (*x509.Certificate, error) {
	key, err := parseRequest(csr)
	if err != nil {
		return nil, err
	}
	serial, err := serialNumber()
	if err != nil {
		return nil, err
	}
	now := a.now()
	t := &x509.Certificate{
		SerialNumber: serial, Subject: pkix.Name{CommonName: nodeID, SerialNumber: keyID},
		NotBefore: now.Add(-backdated), NotAfter: now.Add(a.NodeTTL),
		KeyUsage: x509.KeyUsageDigitalSignature, ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth},
		BasicConstraintsValid: true,
	}
	der, err := x509.CreateCertificate(rand.Reader, t, ca.Certificate, key, ca.Key)
	if err != nil {
		return nil, err
	}
	return x509.ParseCertificate(der)
}

// parseRequest returns the public key of a PEM certificate request.
func parseRequest(csr string) (*ecdsa.PublicKey, error) {
	block, _ := pem.Decode([]byte(csr))
	if block == nil || block.Type != "CERTIFICATE REQUEST" {
		return nil, api.Invalid("csr", "must be a PEM-encoded PKCS #10 request")
	}
	req, err := x509.ParseCertificateRequest(block.Bytes)
	invalid := api.Invalid("csr", "must be a PKCS #10 request signed by its own key")
	if err != nil {
		return nil, invalid
	}
	if err := req.CheckSignature(); err != nil {
		return nil, invalid
	}
	key, ok := req.PublicKey.(*ecdsa.PublicKey)
	if !ok || key.Curve != elliptic.P256() {
		return nil, api.Invalid("csr", "its key must be ECDSA on P-256")
	}
	return key, nil
}

// Verify checks that this CA issued c to a node, and reports whether c is outside its
// validity period. The TLS handshake has already proved possession of the key.
func (a *Authority) Verify(c *x509.Certificate) (expired bool, err error) {
	invalid := api.Problemf(api.CodeUnauthenticated, "the client certificate is not a node certificate of this control plane")
	options := x509.VerifyOptions{
		Roots:       a.certPool(),
		CurrentTime: c.NotBefore, // c may outlast the CA, and its own expiry is reported below
		KeyUsages:   []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth},
	}
	if _, err := c.Verify(options); err != nil {
		return false, invalid
	}
	if c.Subject.CommonName == "" || c.Subject.SerialNumber == "" {
		return false, invalid
	}
	now := a.now()
	return now.Before(c.NotBefore) || !now.Before(c.NotAfter), nil
}

// SignTombstone returns a signed statement that the machine with the agent key keyID was
// expunged.
func (a *Authority) SignTombstone(keyID string) (string, error) {
	return credential.SignTombstone(a.statementCA().Key, keyID)
}

// SignPackage returns a signed statement that f describes the file of the agent package that ref names.
func (a *Authority) SignPackage(ref api.PackageRef, f api.PackageFile) (api.SignedPackage, error) {
	return credential.SignPackage(a.statementCA().Key, ref, f)
}

// statementCA returns the version of the CA that SignTombstone and SignPackage use. It is the version
// that issued the server certificate, because all nodes trust that one. If its key is lost, it is the
// newest version.
func (a *Authority) statementCA() CA {
	if ca := a.servingCA(); ca.Key != nil {
		return ca
	}
	return a.Newest()
}
