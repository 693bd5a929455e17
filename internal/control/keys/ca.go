package keys

import (
	"context"

	"muster.internal/api"
	"muster.internal/internal/sys/metrics"
)

// RefreshAuthority reloads the CA from the database, in which any replica may have rotated it.
func (s *Service) RefreshAuthority(ctx context.Context) error {
	s.refreshingCA.Lock() // otherwise a slow call could overwrite a newer CA with the one that it read
	defer s.refreshingCA.Unlock()
	stored, err := s.loadCAs(ctx)
	if err != nil {
		return err
	}
	changed, err := s.Authority.Update(stored)
	if changed {
		s.auth.ForgetCallers() // its cache of authenticated callers may hold certificates from a retired CA
		s.Log.Info("the trusted CAs have changed", "serving", s.Authority.Fingerprint(), "newest", s.Authority.Newest().Fingerprint())
	}
	return err
}

// CAStatus returns the versions of the CA and, during a rotation, what still depends on the old version.
func (s *Service) CAStatus(ctx context.Context) (api.CAStatus, error) {
	stored, status, err := s.authorityStatus(ctx, s.Now())
	if err != nil {
		return status, err
	}
	cas, err := parseCAs(stored)
	if err != nil {
		return status, err
	}
	for i, ca := range cas {
		v := api.CAVersion{Version: ca.Version, State: api.CAOld, Fingerprint: ca.Fingerprint(),
			CreatedAt: stored[i].CreatedAt, NotAfter: ca.Certificate.NotAfter, RetiredAt: stored[i].RetiredAt}
		if ca.Retired {
			v.State = api.CARetired
		} else if i == len(cas)-1 {
			v.State = api.CACurrent
		}
		status.Versions = append(status.Versions, v)
	}
	return status, nil
}

var (
	caRotatingGauge   = metrics.Gauge("muster_ca_rotating", "1 from `muster admin ca rotate` until `muster admin ca retire`, and otherwise 0.")
	caDependentsGauge = metrics.Gauge("muster_ca_dependents", "Nodes, booters and enrollment tokens that still need the old CA.", "kind")
)

func (s *Service) collectCA(ctx context.Context, scrape metrics.Scrape) {
	_, status, err := s.authorityStatus(ctx, s.Now())
	if err != nil {
		return // the metric muster_database_up reports a failure of the database
	}
	scrape.AddBool(caRotatingGauge, status.Rotating)
	metrics.AddCounts(scrape, caDependentsGauge, status.DependentCounts, api.CADependentKinds...)
}
