package delivery

import (
	"context"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/pki"
)

var oldCertificatesQuery = db.Define("certificates/old", `
SELECT node_id, issued_at FROM (
 SELECT n.node_id,
  (SELECT at FROM audit WHERE subject = 'node/' || n.node_id AND action = 'sign_certificate'
   ORDER BY seq DESC LIMIT 1) AS issued_at
 FROM nodes n WHERE n.state <> 'decommissioned' AND n.policy <> 'expunged') newest
WHERE issued_at < $1 ORDER BY issued_at, node_id`)

// An IssuedCertificate says when a node received its newest certificate.
type IssuedCertificate struct {
	NodeID   string
	IssuedAt time.Time
}

// FindOldCertificates returns the nodes whose newest certificate was issued before the given
// time, oldest first. Issue times come from the audit log, so a node whose audit entries have been
// archived is not returned.
func (s *Service) FindOldCertificates(ctx context.Context, before time.Time) ([]IssuedCertificate, error) {
	return db.QueryRows[IssuedCertificate](ctx, s.DB, "finding old node certificates", oldCertificatesQuery, before)
}

// LinkCertificate issues a client certificate to a node's agent.
func (op Operations) LinkCertificate(ctx context.Context, r api.CertificateRequest) (api.Certificate, error) {
	if op.by.Expired && op.by.NodeID == "" { // the agent authenticated with a new API key that is not active yet
		if err := op.ActivatePendingKey(ctx, op.Now(), op.by); err != nil {
			return api.Certificate{}, err
		}
	}
	nodeID, err := op.auth.NodeForKey(ctx, op.by)
	if err != nil {
		return api.Certificate{}, err
	}
	if nodeID == "" {
		return api.Certificate{}, api.Problemf(api.CodeConflict,
			"cannot issue a certificate to machine %s: it is not a node until its setup completes", op.by.ServerUUID)
	}
	if r.CA != "" && r.CA != op.Authority.Digest() { // another replica may have rotated the CA just now
		if err := op.keys.RefreshAuthority(ctx); err != nil {
			return api.Certificate{}, err
		}
	}
	ca := op.Authority.Newest()
	var trustedVersion int64 // stays 0 unless the agent shows that it trusts the current CA certificates
	if r.CA == op.Authority.Digest() {
		trustedVersion = ca.Version
	}
	cert, err := op.Authority.Sign(ca, r.CSR, nodeID, op.by.KeyID)
	if err != nil {
		return api.Certificate{}, err
	}
	if err := op.recordCertificate(ctx, op.Now(), op.by, nodeID, cert, trustedVersion); err != nil {
		return api.Certificate{}, err
	}
	return api.Certificate{
		Certificate: string(pki.EncodeCertificate(cert.Raw)),
		NotAfter:    cert.NotAfter,
		RenewAfter:  cert.NotAfter.Add(-op.Authority.NodeTTL / 2),
		NodeID:      nodeID,
	}, nil
}
