package keys

import (
	"context"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
)

var (
	RetireAuthoritiesQuery = db.Define("authorities/retire", `UPDATE authorities SET retired_at = $2 WHERE version < $1 AND retired_at IS NULL`)
	dependentNodesQuery    = db.Define("authorities/nodes", `
SELECT node_id, hostname FROM nodes WHERE ca_version < $1 AND state <> 'decommissioned' AND policy <> 'expunged' ORDER BY hostname, node_id`)
	dependentTokensQuery = db.Define("authorities/tokens", `
SELECT id, comment FROM enrollment_tokens WHERE created_at <= $1 AND expires_at > $2 AND used_at IS NULL AND revoked_at IS NULL ORDER BY created_at, id`)
)

// isRotating reports whether the previous version of the CA is still trusted. The given slice holds the
// CA's versions, oldest first.
func isRotating(all []store.Authority) bool {
	return len(all) > 1 && all[len(all)-2].RetiredAt == nil
}

// RotateCA starts a rotation by adding a version of the CA. The old version stays trusted until RetireCA.
func (op Operations) RotateCA(ctx context.Context) (api.CAStatus, error) {
	err := op.Write(ctx, "rotating the CA", op.Now(), op.by, func(t *store.Tx) error {
		all, err := op.ReadAuthorities(t)
		if err != nil {
			return err
		}
		if isRotating(all) {
			return api.Problemf(api.CodeConflict, "cannot rotate the CA: a rotation is in progress; finish it with muster admin ca retire")
		}
		a, err := NewStoredCA(int64(len(all))+1, op.Clock.Latest())
		if err != nil {
			return err
		}
		if err := t.AddAuthority(a); err != nil {
			return err
		}
		_, err = t.Audit("rotate_ca", "store", db.Detail{"version": a.Version})
		return err
	})
	if err != nil {
		return api.CAStatus{}, err
	}
	return op.afterCAChange(ctx)
}

// RetireCA retires every version of the CA but the newest.
func (op Operations) RetireCA(ctx context.Context, r api.RetireCARequest) (api.CAStatus, error) {
	// A restored database may lack some of the nodes and booters that still need the old CA.
	if err := op.History.CheckNotRecovering(ctx); err != nil {
		return api.CAStatus{}, err
	}
	err := op.Write(ctx, "retiring the old CA", op.Now(), op.by, func(t *store.Tx) error {
		all, status, err := op.findAuthorityStatus(t, t.Now)
		if err != nil {
			return err
		}
		if !status.Rotating {
			return api.Problemf(api.CodeConflict, "cannot retire the old CA: there is none; start a rotation with muster admin ca rotate")
		}
		if dependents := status.DescribeDependents(); dependents != "" && !r.Force {
			return api.Problemf(api.CodeConflict, "cannot retire the old CA: it is still needed by %s; "+
				"see muster admin ca show, and wait for them or use --force", dependents)
		}
		newest := all[len(all)-1].Version
		if _, err := t.Exec(RetireAuthoritiesQuery, newest, t.Now); err != nil {
			return err
		}
		_, err = t.Audit("retire_ca", "store", db.Detail{"before_version": newest, "dependents": status.DependentCounts})
		return err
	})
	if err != nil {
		return api.CAStatus{}, err
	}
	return op.afterCAChange(ctx)
}

// authorityStatus returns the versions of the CA, oldest first, and the status of its rotation. It leaves
// status.Versions empty.
func (s *Service) authorityStatus(ctx context.Context, now time.Time) (all []store.Authority, status api.CAStatus, err error) {
	err = s.Snapshot(ctx, "reading the CA's status", func(r *db.ReadTx) (err error) {
		all, status, err = s.findAuthorityStatus(r, now)
		return err
	})
	return all, status, err
}

// findAuthorityStatus is authorityStatus within a transaction. During a rotation, the status lists the
// nodes, booters and unused enrollment tokens that still depend on the old CA.
func (s *Service) findAuthorityStatus(from db.Querier, now time.Time) (all []store.Authority, status api.CAStatus, err error) {
	if all, err = s.ReadAuthorities(from); err != nil {
		return nil, status, err
	}
	if !isRotating(all) {
		return all, status, nil
	}
	status = api.CAStatus{Rotating: true, DependentCounts: map[string]int{}}
	add := func(d api.CADependent) {
		status.DependentCounts[d.Kind]++
		if status.DependentCounts[d.Kind] <= api.MaxCADependents {
			status.Dependents = append(status.Dependents, d)
		}
	}
	addRows := func(kind string, q *db.Query, args ...any) error {
		return from.Each(q, args, func(scan db.Scan) error {
			d := api.CADependent{Kind: kind}
			if err := scan(&d.ID, &d.Name); err != nil {
				return err
			}
			add(d)
			return nil
		})
	}
	newest := all[len(all)-1]
	if err := addRows("node", dependentNodesQuery, newest.Version); err != nil {
		return nil, status, err
	}
	booters, err := store.FindBooters(from)
	if err != nil {
		return nil, status, err
	}
	// A booter reports the digest of the CA certificates that it has. If that is not the digest of all the
	// unretired certificates, the booter has not learned the new CA yet.
	var trusted []byte
	for _, a := range all {
		if a.RetiredAt == nil {
			trusted = slices.Concat(trusted, a.Certificate)
		}
	}
	for _, b := range booters {
		if b.CA != api.CADigest(trusted) {
			add(api.CADependent{Kind: "booter", ID: b.Booter})
		}
	}
	err = addRows("token", dependentTokensQuery, newest.CreatedAt, now)
	return all, status, err
}

// afterCAChange puts a committed change of the CA into effect on this replica, and returns the new status.
func (s *Service) afterCAChange(ctx context.Context) (api.CAStatus, error) {
	if err := s.RefreshAuthority(ctx); err != nil { // the change has committed, and watchKeys retries
		s.Log.Warn("cannot refresh the CA; will retry", "error", err)
	}
	return s.CAStatus(ctx)
}
