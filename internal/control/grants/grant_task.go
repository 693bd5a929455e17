package grants

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/provider"
	"muster.internal/internal/control/secrets"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/backoff"
	"muster.internal/internal/domain/clock"
	"muster.internal/internal/domain/status"
)

const (
	// GrantTimeout limits one attempt to create or revoke an account. Once a replica has begun a
	// creation, the other replicas do not start another attempt for this long.
	GrantTimeout = 25 * time.Second

	grantRetryDelay    = time.Second
	maxGrantRetryDelay = time.Minute
	// recheckPeriod is how long a provider might still carry out a request to create an account that got
	// no response. Such a late request could create the account after it was revoked, so the revocation is
	// repeated during this period.
	recheckPeriod = time.Hour
)

// GrantWork is a creation or revocation of a node's account at a provider that is due now, with the
// credentials to carry it out. If the grant is already revoked, the work is to repeat the revocation;
// see recheckPeriod.
type GrantWork struct {
	api.Grant
	URL, Secret string
	// Creations counts the attempts to create the account that have begun. Only the latest
	// may make the grant live.
	Creations int
	// Err says why the credentials cannot be read.
	Err error
}

// GrantsDue returns the creations and revocations of accounts that are due at the given time.
func (s *Service) GrantsDue(ctx context.Context, now time.Time) (due []GrantWork, err error) {
	err = s.Snapshot(ctx, "finding due grants", func(r *db.ReadTx) error {
		due = nil
		for _, q := range []*db.Query{grantsDueQuery, grantsToRecheckQuery} {
			all, err := findGrants(r, q, now, clock.Horizon(now, maxGrantRetryDelay))
			if err != nil {
				return err
			}
			for _, g := range all {
				w := GrantWork{Grant: g.Grant, Creations: g.creations}
				w.URL, w.Err = s.unseal(g.providerURL, providerOwner(g.Provider))
				var secretErr error
				w.Secret, secretErr = s.unseal(g.secret, grantOwner(g.Name))
				if g.State == api.GrantPending { // a revocation works without the account's secret
					w.Err = cmp.Or(w.Err, secretErr)
				}
				due = append(due, w)
			}
		}
		return nil
	})
	return due, err
}

// Revocations returns the grants that are being revoked.
func (s *Service) Revocations(ctx context.Context) (all []status.Revocation, err error) {
	err = s.Snapshot(ctx, "listing revocations", func(r *db.ReadTx) error {
		grants, err := findGrants(r, revokingGrantsQuery)
		all = nil
		for _, g := range grants {
			all = append(all, status.Revocation{Grant: g.Grant, NodeTitle: store.NodeTitle(r, g.NodeID)})
		}
		return err
	})
	return all, err
}

// findPendingGrant returns w's grant. It returns a problem if the grant is no longer pending,
// a later attempt to create the account has begun, or the provider no longer offers the role that the
// account is to be a member of.
func findPendingGrant(from db.Querier, w GrantWork) (*grantRow, error) {
	all, err := findGrants(from, grantByNameQuery, w.Name)
	if err != nil {
		return nil, err
	}
	if len(all) == 0 || all[0].State != api.GrantPending || all[0].creations != w.Creations {
		return nil, api.Problemf(api.CodeConflict, "account %s no longer needs to be created", w.Name)
	}
	p, err := findProvider(from, w.Provider)
	if err != nil {
		return nil, err
	}
	if p == nil {
		return nil, api.Problemf(api.CodeConflict, "provider %s was removed", w.Provider)
	}
	return &all[0], checkRoleOffered(*p, w.MemberOf)
}

// BeginGrantCreation records that an attempt to create w's account begins, and increments
// w.Creations. From then on muster regards an account of that name as its own, and may change or delete it.
func (s *Service) BeginGrantCreation(ctx context.Context, now time.Time, w *GrantWork) error {
	err := s.Write(ctx, "beginning to create a credential", now, api.SystemCaller, func(t *store.Tx) error {
		g, err := findPendingGrant(t, *w)
		if err != nil {
			return err
		}
		g.creations++
		g.RetryAt = new(t.Now.Add(GrantTimeout))
		g.recheckUntil = new(db.Micros(t.Now.Add(recheckPeriod)))
		return setGrant(t, g)
	})
	if err != nil {
		return err
	}
	w.Creations++
	return nil
}

// CheckGrantPending returns an error if w, an attempt to create an account, must not continue.
// findPendingGrant lists the reasons.
func (s *Service) CheckGrantPending(ctx context.Context, w GrantWork) error {
	return s.Snapshot(ctx, "reading a grant", func(r *db.ReadTx) error {
		_, err := findPendingGrant(r, w)
		return err
	})
}

// RevokeIneligibleGrants starts revoking the grants of nodes that have lost access.
func (s *Service) RevokeIneligibleGrants(ctx context.Context, now time.Time) error {
	found := false
	if err := s.Read(ctx, "finding credentials to revoke", func(r *db.ReadTx) error {
		grants, err := findGrants(r, grantsToRevokeQuery)
		found = len(grants) > 0
		return err
	}); err != nil {
		return err
	}
	if !found {
		return nil
	}
	return s.Write(ctx, "revoking grants", now, api.SystemCaller, func(t *store.Tx) error {
		grants, err := findGrants(t, grantsToRevokeQuery)
		if err != nil {
			return err
		}
		for i := range grants {
			if _, err := startRevocation(t, &grants[i]); err != nil {
				return err
			}
		}
		return nil
	})
}

// RecordGrantResult records the result of creating or revoking an account. When the
// credential becomes live or revoked, the agent receives the change in a new generation of
// its declaration.
func (s *Service) RecordGrantResult(ctx context.Context, now time.Time, w GrantWork, failure error) error {
	return s.Write(ctx, "recording the result of creating or revoking a credential", now, api.SystemCaller, func(t *store.Tx) error {
		all, err := findGrants(t, grantByNameQuery, w.Name)
		if err != nil {
			return err
		}
		if len(all) == 0 {
			return nil // the grant was deleted in the meantime
		}
		g := &all[0]
		switch {
		case g.State == api.GrantRevoked:
			return scheduleRecheck(t, g, w, failure)
		case g.State != w.State || g.creations != w.Creations:
			return nil // the grant changed in the meantime
		case failure != nil:
			return recordGrantFailure(t, g, failure)
		}

		action := actionGrantRevoked
		if g.State == api.GrantRevoking {
			g.State, g.secret = api.GrantRevoked, []byte{}
		} else {
			action, g.State = actionGrantLive, api.GrantLive
			if g.secret, err = t.Seal([]byte(w.Secret), grantOwner(g.Name)); err != nil {
				return err
			}
			if g.creations == 1 {
				// The only attempt succeeded, so no unanswered request can create the account again later.
				g.recheckUntil = nil
			}
		}
		g.ChangedAt, g.RetryAt = t.Now, nil
		g.Attempts, g.Error = 0, ""
		if err := setGrant(t, g); err != nil {
			return err
		}
		if _, err := t.Audit(action, store.NodeSubject(g.NodeID), db.Detail{"provider": g.Provider, "role": g.Name}); err != nil {
			return err
		}
		return secrets.RedeclareNode(t, g.NodeID)
	})
}

// recordGrantFailure schedules the next attempt for g. Only the first failure in a row is audited.
func recordGrantFailure(t *store.Tx, g *grantRow, failure error) error {
	g.Attempts++
	g.Error = failure.Error()
	g.RetryAt = new(t.Now.Add(backoff.Delay(grantRetryDelay, maxGrantRetryDelay, g.Attempts)))
	if err := setGrant(t, g); err != nil {
		return err
	}
	if g.Attempts > 1 {
		return nil
	}
	detail := db.Detail{"provider": g.Provider, "role": g.Name, "state": g.State, "error": g.Error}
	_, err := t.Audit(actionGrantFailed, store.NodeSubject(g.NodeID), detail)
	return err
}

// scheduleRecheck decides whether and when to repeat the revocation of g, which is already revoked. w is
// the attempt that has just ended, and failure is its error. A revocation is repeated because a delayed
// request could still create the account; see recheckPeriod.
func scheduleRecheck(t *store.Tx, g *grantRow, w GrantWork, failure error) error {
	switch {
	case w.State == api.GrantPending && w.Creations > 0:
		// The attempt was a creation, which may have reached the provider after the revocation.
		g.RetryAt = &t.Now
		g.recheckUntil = new(db.Micros(t.Now.Add(recheckPeriod)))
	case w.State != api.GrantRevoked || g.recheckUntil == nil:
		return nil
	case failure == nil && db.Micros(t.Now) > *g.recheckUntil:
		g.recheckUntil = nil // the period is over and the last repetition succeeded, so stop repeating
	default:
		// The pause grows with the time since the revocation.
		pause := min(max(t.Now.Sub(g.ChangedAt), grantRetryDelay), maxGrantRetryDelay)
		g.RetryAt = new(t.Now.Add(pause))
	}
	return setGrant(t, g)
}

// grantBatchTime is how long a worker spends on one batch of due grants. The grants that it has not reached
// by then are read again from the database, because they may have changed.
const grantBatchTime = 5 * time.Second

// A grantQueue identifies the grants that one worker processes in sequence. There is a queue for each provider
// and state, so a provider that hangs delays no other provider, and a creation never delays a revocation.
type grantQueue struct {
	provider string
	state    api.GrantState
}

// findBatches returns the grants that are due, by queue. Several replicas may work on the same grants at once.
func (s *Service) findBatches(ctx context.Context) (map[grantQueue][]GrantWork, error) {
	due, err := s.GrantsDue(ctx, s.Now())
	batches := map[grantQueue][]GrantWork{}
	for _, w := range due {
		q := grantQueue{w.Provider, w.State}
		batches[q] = append(batches[q], w)
	}
	return batches, err
}

func (s *Service) processGrants(ctx context.Context, _ grantQueue, batch []GrantWork) {
	start := time.Now()
	for _, w := range batch {
		failure := s.processGrant(ctx, &w)
		if ctx.Err() != nil {
			return
		}
		if err := s.RecordGrantResult(ctx, s.Now(), w, failure); err != nil {
			s.Log.Warn("cannot record the result of creating or revoking a credential; will retry",
				"provider", w.Provider, "role", w.Name, "error", err)
		}
		if time.Since(start) > grantBatchTime {
			return
		}
	}
}

// processGrant makes one attempt to create or revoke w's account. A creation updates w.Creations and w.Secret.
func (s *Service) processGrant(ctx context.Context, w *GrantWork) error {
	if w.State != api.GrantPending && w.Creations == 0 {
		return nil // muster never created the account
	}
	if w.Err != nil {
		return w.Err
	}
	ctx, cancel := context.WithTimeout(ctx, GrantTimeout)
	defer cancel()
	p, err := s.openProvider(w.Kind, w.URL)
	if err != nil {
		return err
	}
	r := provider.Role{Name: w.Name, MemberOf: w.MemberOf, Secret: w.Secret}
	if w.State != api.GrantPending {
		return p.Revoke(ctx, r)
	}
	if w.Creations == 0 {
		exists, err := p.Exists(ctx, w.Name)
		if err != nil {
			return err
		}
		if exists {
			return fmt.Errorf("account %s exists, and muster did not create it; "+
				"revoke this grant, which leaves the account alone, and grant again", w.Name)
		}
	}
	if err := s.BeginGrantCreation(ctx, s.Now(), w); err != nil {
		return err
	}
	w.Secret, err = p.Create(ctx, r, func(ctx context.Context) error { return s.CheckGrantPending(ctx, *w) })
	return err
}
