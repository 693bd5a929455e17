package api

import "time"

// ModuleCertificateTTL is long because the control plane may depend on a module's certificates, and
// so could not replace them if they expired while the site is off. Revocation ends them sooner.
const ModuleCertificateTTL = 365 * 24 * time.Hour

// A ModuleCertificateRequest asks a module's CA for a certificate. Its PEM values are bounded by the body's limit.
type ModuleCertificateRequest struct {
	Module string `json:"module"`
	// Placement is the ID of one of the node's placements: of Module, or of a module that lists it in after.
	Placement string `json:"placement"`
	CSR       string `json:"csr"` // as in CertificateRequest
	// CRL is the last ModuleCertificate.CRL. It returns the revocations that a restored database has lost.
	CRL string `json:"crl,omitempty"`
}

// A ModuleCertificate holds the PEM files for mutual TLS within a module and with its clients.
// The control plane accepts none of them for its own API.
type ModuleCertificate struct {
	// Chain is the certificate, followed by those that link its issuer to the CA's earlier versions.
	Chain string `json:"chain"`
	CA    string `json:"ca"` // the versions of the module's CA that are not retired
	// CRL lists the machines that are disabled, have left or were taken over. Only the module's own placements get it.
	CRL string `json:"crl,omitempty"`
}
