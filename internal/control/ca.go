package control

import (
	"context"

	"muster.internal/api"
	"muster.internal/internal/control/store"
	"muster.internal/internal/sys/metrics"
)

// refreshAuthority follows a rotation of the CA by any replica.
func (c *Control) refreshAuthority(ctx context.Context) error {
	c.refreshingCA.Lock() // an earlier read must not replace a later one
	defer c.refreshingCA.Unlock()
	stored, err := loadCAs(ctx, c.store)
	if err != nil {
		return err
	}
	changed, err := c.authority.Update(stored)
	if changed {
		c.keys.invalidate() // it holds certificates that a retired CA signed
		c.log.Info("the trusted CAs have changed", "serving", c.Fingerprint(), "newest", c.authority.Newest().Fingerprint())
	}
	return err
}

func (s session) CAStatus(ctx context.Context) (api.CAStatus, error) {
	stored, status, err := s.store.AuthorityStatus(ctx, s.now())
	if err != nil {
		return status, err
	}
	cas, err := parseCAs(stored)
	for i, ca := range cas {
		g := api.CAGeneration{Generation: ca.Generation, State: api.CAOld, Fingerprint: ca.Fingerprint(),
			CreatedAt: stored[i].CreatedAt, NotAfter: ca.Certificate.NotAfter, RetiredAt: stored[i].RetiredAt}
		if ca.Retired {
			g.State = api.CARetired
		} else if i == len(cas)-1 {
			g.State = api.CACurrent
		}
		status.Generations = append(status.Generations, g)
	}
	return status, err
}

func (s session) RotateCA(ctx context.Context) (api.CAStatus, error) {
	return s.afterCAChange(ctx, s.store.RotateAuthority(ctx, s.now(), s.by, func(generation int64) (store.Authority, error) {
		return newStoredCA(generation, s.latestTime())
	}))
}

func (s session) RetireCA(ctx context.Context, r api.RetireCARequest) (api.CAStatus, error) {
	if err := s.checkNotRecovering(ctx); err != nil { // the database may have lost dependents
		return api.CAStatus{}, err
	}
	return s.afterCAChange(ctx, s.store.RetireAuthorities(ctx, s.now(), s.by, r.Force))
}

func (s session) afterCAChange(ctx context.Context, err error) (api.CAStatus, error) {
	if err != nil {
		return api.CAStatus{}, err
	}
	if err := s.refreshAuthority(ctx); err != nil { // the change has committed, and watchKeys retries
		s.log.Warn("cannot refresh the CA; will retry", "error", err)
	}
	return s.CAStatus(ctx)
}

var (
	caRotatingGauge   = metrics.Gauge("muster_ca_rotating", "1 from `muster ca rotate` until `muster ca retire`, and otherwise 0.")
	caDependentsGauge = metrics.Gauge("muster_ca_dependents", "Nodes, booters and enrollment tokens that still need the old CA.", "kind")
)

func (c *Control) collectCA(s metrics.Scrape) {
	ctx, cancel := context.WithTimeout(context.Background(), scrapeTimeout)
	defer cancel()
	if _, status, err := c.store.AuthorityStatus(ctx, c.now()); err == nil { // muster_database_up reports a failure
		s.AddBool(caRotatingGauge, status.Rotating)
		addCounts(s, caDependentsGauge, status.DependentCounts, api.CADependentKinds...)
	}
}
