package delivery

import (
	"context"
	"time"

	"muster.internal/internal/control/db"
)

var oldCertificatesQuery = db.Define("certificates/old", `
SELECT node_id, issued_at FROM (
 SELECT n.node_id, (SELECT at FROM audit WHERE subject = 'node/' || n.node_id AND action = 'sign_certificate' ORDER BY seq DESC LIMIT 1) AS issued_at
 FROM nodes n WHERE n.state <> 'decommissioned' AND n.policy <> 'expunged') newest
WHERE issued_at < $1 ORDER BY issued_at, node_id`)

// An IssuedCertificate says when a node received its newest certificate.
type IssuedCertificate struct {
	NodeID   string
	IssuedAt time.Time
}

// FindOldCertificates returns the nodes whose newest certificate was issued before the given
// time, oldest first. It misses a node whose audit entries have been archived.
func (s *Service) FindOldCertificates(ctx context.Context, before time.Time) (all []IssuedCertificate, err error) {
	err = s.Read(ctx, "finding old node certificates", func(r *db.ReadTx) error {
		all = nil
		return r.Each(oldCertificatesQuery, []any{db.Micros(before)}, func(scan func(...any) error) error {
			var id string
			var at int64
			err := scan(&id, &at)
			all = append(all, IssuedCertificate{id, db.FromMicros(at)})
			return err
		})
	})
	return all, err
}
