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

func isRotating(all []store.Authority) bool {
	return len(all) > 1 && all[len(all)-2].RetiredAt == nil
}

// RotateCA adds a version of the CA.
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
	return op.afterCAChange(ctx, err)
}

// RetireCA retires every version of the CA but the newest.
func (op Operations) RetireCA(ctx context.Context, r api.RetireCARequest) (api.CAStatus, error) {
	if err := op.History.CheckNotRecovering(ctx); err != nil { // the database may have lost dependents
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
			return api.Problemf(api.CodeConflict, "cannot retire the old CA: it is still needed by %s; see muster admin ca show, and wait for them or use --force", dependents)
		}
		newest := all[len(all)-1].Version
		if _, err := t.Exec(RetireAuthoritiesQuery, newest, t.Now); err != nil {
			return err
		}
		_, err = t.Audit("retire_ca", "store", db.Detail{"before_version": newest, "dependents": status.DependentCounts})
		return err
	})
	return op.afterCAChange(ctx, err)
}

// authorityStatus returns the versions of the CA, and its status without them.
func (s *Service) authorityStatus(ctx context.Context, now time.Time) (all []store.Authority, status api.CAStatus, err error) {
	err = s.Snapshot(ctx, "reading the CA's status", func(r *db.ReadTx) (err error) {
		all, status, err = s.findAuthorityStatus(r, now)
		return err
	})
	return all, status, err
}

func (s *Service) findAuthorityStatus(from db.Querier, now time.Time) (all []store.Authority, status api.CAStatus, err error) {
	if all, err = s.ReadAuthorities(from); err != nil || !isRotating(all) {
		return all, status, err
	}
	status = api.CAStatus{Rotating: true, DependentCounts: map[string]int{}}
	add := func(d api.CADependent) {
		if status.DependentCounts[d.Kind]++; status.DependentCounts[d.Kind] <= api.MaxCADependents {
			status.Dependents = append(status.Dependents, d)
		}
	}
	addRows := func(kind string, q *db.Query, args ...any) error {
		return from.Each(q, args, func(scan db.Scan) error {
			d := api.CADependent{Kind: kind}
			err := scan(&d.ID, &d.Name)
			add(d)
			return err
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

// afterCAChange returns err, the outcome of a change to the CA, or else the status that it led to.
func (s *Service) afterCAChange(ctx context.Context, err error) (api.CAStatus, error) {
	if err != nil {
		return api.CAStatus{}, err
	}
	if err := s.RefreshAuthority(ctx); err != nil { // the change has committed, and watchKeys retries
		s.Log.Warn("cannot refresh the CA; will retry", "error", err)
	}
	return s.CAStatus(ctx)
}
