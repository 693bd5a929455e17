package keys

import (
	"context"

	"muster.internal/api"
	"muster.internal/internal/sys/metrics"
)

// RefreshAuthority follows a rotation of the CA by any replica.
func (s *Service) RefreshAuthority(ctx context.Context) error {
	s.refreshingCA.Lock() // an earlier read must not replace a later one
	defer s.refreshingCA.Unlock()
	stored, err := s.loadCAs(ctx)
	if err != nil {
		return err
	}
	changed, err := s.Authority.Update(stored)
	if changed {
		s.auth.ForgetCallers() // it holds certificates that a retired CA signed
		s.Log.Info("the trusted CAs have changed", "serving", s.Authority.Fingerprint(), "newest", s.Authority.Newest().Fingerprint())
	}
	return err
}

func (s *Service) CAStatus(ctx context.Context) (api.CAStatus, error) {
	stored, status, err := s.authorityStatus(ctx, s.Now())
	if err != nil {
		return status, err
	}
	cas, err := parseCAs(stored)
	for i, ca := range cas {
		g := api.CAVersion{Version: ca.Version, State: api.CAOld, Fingerprint: ca.Fingerprint(),
			CreatedAt: stored[i].CreatedAt, NotAfter: ca.Certificate.NotAfter, RetiredAt: stored[i].RetiredAt}
		if ca.Retired {
			g.State = api.CARetired
		} else if i == len(cas)-1 {
			g.State = api.CACurrent
		}
		status.Versions = append(status.Versions, g)
	}
	return status, err
}

var (
	caRotatingGauge   = metrics.Gauge("muster_ca_rotating", "1 from `muster admin ca rotate` until `muster admin ca retire`, and otherwise 0.")
	caDependentsGauge = metrics.Gauge("muster_ca_dependents", "Nodes, booters and enrollment tokens that still need the old CA.", "kind")
)

func (s *Service) collectCA(ctx context.Context, scrape metrics.Scrape) {
	if _, status, err := s.authorityStatus(ctx, s.Now()); err == nil { // muster_database_up reports a failure
		scrape.AddBool(caRotatingGauge, status.Rotating)
		metrics.AddCounts(scrape, caDependentsGauge, status.DependentCounts, api.CADependentKinds...)
	}
}
