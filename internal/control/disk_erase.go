package control

import (
	"context"

	"muster.internal/api"
	"muster.internal/internal/domain/erasure"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/sys/metrics"
)

func (s session) PlanErasure(ctx context.Context, nodeID, disk string) (api.ErasurePlan, error) {
	return s.store.PlanErasure(ctx, nodeID, disk)
}

func (s session) EraseDisk(ctx context.Context, nodeID string, r api.EraseDiskRequest) (api.Erasure, error) {
	if err := s.checkNotRecovering(ctx); err != nil {
		return api.Erasure{}, err
	}
	if r.Removal != lifecycle.ExpungeDisk {
		return s.store.ApproveDiskErasure(ctx, s.now(), s.by, nodeID, r)
	}
	plan, err := s.PlanErasure(ctx, nodeID, r.Disk)
	if err != nil {
		return api.Erasure{}, err
	}
	guarded, err := s.guardLoss(ctx, nil, []string{plan.DiskID}, r.AbandonData)
	if err != nil {
		return api.Erasure{}, err
	}
	return s.store.ApproveDiskErasure(guarded, s.now(), s.by, nodeID, r)
}

func (s session) Erasures(ctx context.Context, f api.ErasureFilter) (api.Page[api.Erasure], error) {
	return s.store.Erasures(ctx, f)
}

func (s session) Erasure(ctx context.Context, id string) (api.Erasure, error) {
	return s.store.Erasure(ctx, id)
}

func (s session) CancelErasure(ctx context.Context, id string, r api.CancelErasureRequest) (api.Erasure, error) {
	return s.store.CancelErasure(ctx, s.now(), s.by, id, r)
}

// ErasureCertificate signs on each request, so that the current CA verifies old erasures too.
func (s session) ErasureCertificate(ctx context.Context, id string) (api.ErasureCertificate, error) {
	e, err := s.store.Erasure(ctx, id)
	if err != nil {
		return api.ErasureCertificate{}, err
	}
	if e.State != api.ErasureErased {
		p := api.Problemf(api.CodeConflict, "erasure %s has no certificate: its state is %s: %s", e.ID, e.State, e.Summary())
		p.State = string(e.State)
		return api.ErasureCertificate{}, p
	}
	ca := s.authority.Newest()
	signed, err := erasure.Sign(erasure.Certificate{
		Machine:    erasure.Machine{ID: e.ServerUUID, Hostname: e.NodeName, Serial: e.MachineSerial},
		ApprovedBy: e.ApprovedBy, Reason: e.Reason, ApprovedAt: e.ApprovedAt, IssuedAt: *e.EndedAt, Result: *e.Result,
	}, ca.Certificate, ca.Key)
	if err != nil {
		return api.ErasureCertificate{}, api.Problemf(api.CodeConflict, "%v; see muster ca show", err)
	}
	return api.ErasureCertificate{Document: string(signed)}, nil
}

func (s session) LinkErasure(ctx context.Context, r api.ErasureReport) (api.ErasureReceipt, error) {
	if err := s.checkNotRecovering(ctx); err != nil && r.Start != nil {
		return api.ErasureReceipt{}, err
	}
	return s.store.SaveErasureReport(ctx, s.now(), s.by, r)
}

var erasuresGauge = metrics.Gauge("muster_erasures", "Disk erasures by state, including all that have ended.", "state")

func (c *Control) collectErasures(s metrics.Scrape) {
	ctx, cancel := context.WithTimeout(context.Background(), scrapeTimeout)
	defer cancel()
	if counts, err := c.store.CountErasures(ctx); err == nil { // muster_database_up reports a failure
		addCounts(s, erasuresGauge, counts, api.ErasureStates...)
	}
}
