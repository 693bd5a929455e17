package pki

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/hkdf"
	"crypto/rand"
	"crypto/sha256"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"fmt"
	"math/big"
	"net"
	"slices"
	"time"

	"muster.internal/api"
)

// Reasons for a revocation, from RFC 5280, section 5.3.1.
const (
	reasonCeased = 5 // cessationOfOperation, which is permanent
	reasonHold   = 6 // certificateHold, which is temporary
)

// RevocationTTL is how long a removed node stays on the revocation lists. It is twice a certificate's
// lifetime, in case the node obtained a certificate long after its agent was last seen.
const RevocationTTL = 2 * api.ModuleCertificateTTL

// A ModuleAuthority is the CA of one module, in all its versions, oldest first. Each version's key is
// derived from the same version of the installation's CA, so nothing is stored and the two CAs rotate
// together. A module's CA is self-signed, so neither CA accepts the other's certificates.
type ModuleAuthority struct {
	versions []CA
	now      time.Time
	notAfter time.Time
}

// A Holder identifies the machine that holds a module certificate. A node ID is not enough, because a
// replacement machine can take over a node.
type Holder struct {
	NodeID    string
	Takeovers int64 // how often the node had been taken over, including by this machine
}

// A ModuleSubject is the placement that a certificate is for.
type ModuleSubject struct {
	Holder
	Module, Address string
	Serves          bool // the certificate is also for a TLS server, not only for a client
}

// A Revocation revokes all module certificates that were issued to one machine as one node.
type Revocation struct {
	Holder
	At        time.Time
	Temporary bool
}

// ForModule returns the present state of a module's CA.
func (a *Authority) ForModule(name string) (ModuleAuthority, error) {
	m := ModuleAuthority{now: a.now(), notAfter: a.horizon().Add(api.ModuleCertificateTTL)}
	for _, root := range a.cas.Load().all {
		if root.Key == nil {
			continue
		}
		ca, err := deriveCA(root, name)
		if err != nil {
			return m, fmt.Errorf("deriving the CA of module %s: %w", name, err)
		}
		m.versions = append(m.versions, ca)
	}
	return m, nil
}

// deriveCA returns a module's CA for one version of the installation's CA. The result is deterministic.
func deriveCA(root CA, module string) (CA, error) {
	ca := CA{Version: root.Version, Retired: root.Retired}
	secret, err := root.Key.Bytes()
	if err != nil {
		return ca, err
	}
	// About one derived value in 2^32 is not a valid P-256 key. In that case, try the next salt.
	for salt := byte(0); ca.Key == nil; salt++ {
		raw, err := hkdf.Key(sha256.New, secret, []byte{salt}, "muster-module-ca "+module, len(secret))
		if err != nil {
			return ca, err
		}
		ca.Key, _ = ecdsa.ParseRawPrivateKey(elliptic.P256(), raw)
	}
	t := &x509.Certificate{
		SerialNumber: big.NewInt(root.Version),
		Subject:      pkix.Name{CommonName: module, Organization: []string{fmt.Sprint("muster-module-ca ", root.Version)}},
		NotBefore:    validFrom, NotAfter: root.Certificate.NotAfter,
		IsCA: true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign | x509.KeyUsageCRLSign,
	}
	// With a nil source of randomness, the signature is the same on every replica.
	der, err := x509.CreateCertificate(nil, t, t, ca.Key.Public(), ca.Key)
	if err != nil {
		return ca, err
	}
	ca.Certificate, err = x509.ParseCertificate(der)
	return ca, err
}

func (m ModuleAuthority) newest() CA { return m.versions[len(m.versions)-1] }

// serial returns the serial number that all of a holder's module certificates share. One entry in a
// revocation list therefore revokes all of them, without any record of which were issued.
func (h Holder) serial() *big.Int {
	sum := sha256.Sum256(fmt.Append(nil, h.NodeID, " ", h.Takeovers))
	return new(big.Int).SetBytes(sum[:16])
}

// Issue signs a certificate for the key in csr, with the newest version of the CA. The returned chain also
// contains the newest CA certificate cross-signed by each earlier version, because many programs read
// their trusted CAs only when they start and so may not know the newest one.
func (m ModuleAuthority) Issue(csr string, s ModuleSubject) (out api.ModuleCertificate, err error) {
	key, err := parseRequest(csr)
	if err != nil {
		return out, err
	}
	t := &x509.Certificate{
		SerialNumber: s.serial(), Subject: pkix.Name{CommonName: s.Module, OrganizationalUnit: []string{s.NodeID}},
		NotBefore: validFrom, NotAfter: m.notAfter,
		KeyUsage: x509.KeyUsageDigitalSignature, ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth},
		BasicConstraintsValid: true,
	}
	if ip := net.ParseIP(s.Address); s.Serves && ip != nil {
		t.ExtKeyUsage = append(t.ExtKeyUsage, x509.ExtKeyUsageServerAuth)
		t.IPAddresses = []net.IP{ip}
	}
	issuer := m.newest()
	der, err := x509.CreateCertificate(rand.Reader, t, issuer.Certificate, key, issuer.Key)
	if err != nil {
		return out, err
	}
	out.Chain = string(EncodeCertificate(der))
	for _, ca := range m.versions {
		if !ca.Retired {
			out.CA += string(ca.PEM())
		}
		if ca.Version != issuer.Version {
			if der, err = x509.CreateCertificate(nil, issuer.Certificate, ca.Certificate, issuer.Key.Public(), ca.Key); err != nil {
				return out, err
			}
			out.Chain += string(EncodeCertificate(der))
		}
	}
	return out, nil
}

// RevocationList returns a certificate revocation list with the given revocations, in PEM format.
// earlierList is a previous list or "". If this authority signed the previous list, that list's
// permanent entries are carried over, unless they are older than RevocationTTL.
func (m ModuleAuthority) RevocationList(revoked []Revocation, earlierList string) (string, error) {
	entries := m.lastingEntries(earlierList)
	listed := map[string]bool{}
	for _, e := range entries {
		listed[e.SerialNumber.String()] = true
	}
	for _, r := range revoked {
		e := x509.RevocationListEntry{SerialNumber: r.serial(), RevocationTime: r.At, ReasonCode: reasonCeased}
		if r.Temporary {
			e.ReasonCode = reasonHold
		}
		if !listed[e.SerialNumber.String()] {
			entries = append(entries, e)
		}
	}
	t := &x509.RevocationList{Number: big.NewInt(m.now.Unix()), ThisUpdate: validFrom, NextUpdate: m.notAfter}
	t.RevokedCertificateEntries = entries
	der, err := x509.CreateRevocationList(rand.Reader, t, m.newest().Certificate, m.newest().Key)
	return string(pem.EncodeToMemory(&pem.Block{Type: "X509 CRL", Bytes: der})), err
}

// lastingEntries returns the entries of a PEM revocation list that are permanent and not older than
// RevocationTTL. It returns nil unless a trusted version of this CA signed the list.
func (m ModuleAuthority) lastingEntries(text string) []x509.RevocationListEntry {
	block, _ := pem.Decode([]byte(text))
	if block == nil {
		return nil
	}
	list, err := x509.ParseRevocationList(block.Bytes)
	if err != nil {
		return nil
	}
	isTrustedSigner := func(ca CA) bool { return !ca.Retired && list.CheckSignatureFrom(ca.Certificate) == nil }
	if !slices.ContainsFunc(m.versions, isTrustedSigner) {
		return nil
	}
	return slices.DeleteFunc(list.RevokedCertificateEntries, func(e x509.RevocationListEntry) bool {
		return e.ReasonCode == reasonHold || m.now.Sub(e.RevocationTime) > RevocationTTL
	})
}
