package api

import "time"

// ModuleCertificateTTL is the validity period of a module certificate. It is long because the
// control plane itself may depend on a module's certificates: if they expired while the site was
// off, nothing could issue new ones. A certificate that must end sooner is revoked.
const ModuleCertificateTTL = 365 * 24 * time.Hour

// A ModuleCertificateRequest asks a module's CA for a certificate. The PEM fields have no length
// limit other than that of the request body.
type ModuleCertificateRequest struct {
	Module string `json:"module"`
	// Placement is the ID of one of the node's placements. It must belong to Module, or to a module
	// that lists Module in its "after" field.
	Placement string `json:"placement"`
	CSR       string `json:"csr"` // as in CertificateRequest
	// CRL is the last ModuleCertificate.CRL that the node received. If the database was restored,
	// the control plane learns from it the revocations that the database has lost.
	CRL string `json:"crl,omitempty"`
}

// A ModuleCertificate holds the PEM files for mutual TLS within a module and with its clients.
// The control plane accepts none of them for its own API.
type ModuleCertificate struct {
	// Chain is the issued certificate, followed by the certificates that link the version of the
	// module's CA that signed it to the earlier versions of that CA.
	Chain string `json:"chain"`
	CA    string `json:"ca"` // the versions of the module's CA that are not retired
	// CRL revokes the certificates of machines that are disabled, have left the fleet, or were
	// replaced by other hardware. Only placements of the CA's module get it; those of modules that
	// are merely its clients do not.
	CRL string `json:"crl,omitempty"`
}
