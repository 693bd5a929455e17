package control

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/sha256"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/hex"
	"encoding/pem"
	"time"

	"muster.internal/api"
)

// Sign issues a node certificate. Its subject names the node and the agent key;
// revoking that key invalidates the certificate. Only the public key is taken from the
// request.
func (a *Authority) Sign(csr, nodeID, keyID string) (*x509.Certificate, error) {
	block, _ := pem.Decode([]byte(csr))
	if block == nil || block.Type != "CERTIFICATE REQUEST" {
		return nil, api.Invalid("csr", "must be a PEM-encoded PKCS #10 request")
	}
	req, err := x509.ParseCertificateRequest(block.Bytes)
	if err != nil || req.CheckSignature() != nil {
		return nil, api.Invalid("csr", "must be a PKCS #10 request signed by its own key")
	}
	key, ok := req.PublicKey.(*ecdsa.PublicKey)
	if !ok || key.Curve != elliptic.P256() {
		return nil, api.Invalid("csr", "its key must be ECDSA on P-256")
	}
	serial, err := serialNumber()
	if err != nil {
		return nil, err
	}
	now := a.now()
	t := &x509.Certificate{
		SerialNumber: serial, Subject: pkix.Name{CommonName: nodeID, SerialNumber: keyID},
		NotBefore: now.Add(-backdated), NotAfter: now.Add(api.CertificateTTL),
		KeyUsage: x509.KeyUsageDigitalSignature, ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth},
		BasicConstraintsValid: true,
	}
	der, err := x509.CreateCertificate(rand.Reader, t, a.cert, key, a.key)
	if err != nil {
		return nil, err
	}
	return x509.ParseCertificate(der)
}

// Verify checks that this CA issued c to a node, and reports whether c is outside its
// validity period. The TLS handshake has already proved possession of the key.
func (a *Authority) Verify(c *x509.Certificate) (expired bool, err error) {
	if _, err := c.Verify(x509.VerifyOptions{Roots: a.certPool(), CurrentTime: c.NotAfter, KeyUsages: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth}}); err != nil ||
		c.Subject.CommonName == "" || c.Subject.SerialNumber == "" {
		return false, api.Problemf(api.CodeUnauthenticated, "the client certificate is not a node certificate of this control plane")
	}
	now := a.now()
	return now.Before(c.NotBefore) || !now.Before(c.NotAfter), nil
}

// identifyByCertificate returns the node that a client certificate belongs to. The
// result is cached like an API key.
func (c *Control) identifyByCertificate(ctx context.Context, now time.Time, cert *x509.Certificate, source string) (_ api.Caller, until time.Time, _ error) {
	known := "certificate " + string(cert.Raw)
	if caller, until, ok := c.keys.get(ctx, now, known); ok {
		caller.Source = source
		return caller, until, nil
	}
	expired, err := c.authority.Verify(cert)
	if err != nil {
		return api.Caller{}, now, err
	}
	mark := c.keys.mark()
	caller, err := c.store.AuthenticateNode(ctx, now, cert.Subject.CommonName, cert.Subject.SerialNumber, source)
	if err != nil {
		return caller, now, err
	}
	var ends *time.Time
	if caller.Expired = expired; !expired {
		ends = &cert.NotAfter
	}
	return caller, c.keys.put(now, mark, known, caller, ends), nil
}

// LinkCertificate issues a client certificate to a node's agent.
func (s session) LinkCertificate(ctx context.Context, r api.CertificateRequest) (api.Certificate, error) {
	if s.by.Expired && s.by.NodeID == "" { // the agent authenticated with its pending key
		if err := s.store.ActivatePendingKey(ctx, s.now(), s.by); err != nil {
			return api.Certificate{}, err
		}
	}
	nodeID, err := s.store.NodeForKey(ctx, s.by)
	if err != nil {
		return api.Certificate{}, err
	}
	if nodeID == "" {
		return api.Certificate{}, api.Problemf(api.CodeConflict, "cannot issue a certificate to machine %s: it is not a node until its setup completes", s.by.ServerUUID)
	}
	cert, err := s.authority.Sign(r.CSR, nodeID, s.by.KeyID)
	if err != nil {
		return api.Certificate{}, err
	}
	sum := sha256.Sum256(cert.RawSubjectPublicKeyInfo)
	if err := s.store.RecordCertificate(ctx, s.now(), s.by, nodeID, cert.SerialNumber.Text(16), hex.EncodeToString(sum[:]), cert.NotAfter); err != nil {
		return api.Certificate{}, err
	}
	return api.Certificate{Certificate: string(certPEM(cert.Raw)), NotAfter: cert.NotAfter, RenewAfter: cert.NotAfter.Add(-api.CertificateTTL / 2), NodeID: nodeID}, nil
}
