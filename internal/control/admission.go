package control

import (
	"cmp"
	"context"
	"fmt"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/admission"
)

// Admit is the step that every message from a node passes before its handler runs. It bounds
// *message, and removes or refuses what was not issued to the node. A type of message that it
// does not know is refused.
func (s session) Admit(ctx context.Context, message any) error {
	if err := admission.Bound(message); err != nil {
		return err
	}
	switch m := message.(type) {
	case *api.LinkPoll: // a generation that was not issued holds the node; see checkPollGeneration
		return checkGeneration("holds", m.CurrentGeneration)
	case *resource.Report:
		return s.admitReport(ctx, m)
	case *[]api.PlacementHealth:
		return s.admitHealth(ctx, m)
	case *api.Profile:
		return cmp.Or(s.limitReports(), checkOverlayKey(*m, s.by.NodeID))
	case *api.Hardware, *api.DeclarationDigests, *api.QuorumReport:
		// They describe only the node itself.
		return s.limitReports()
	case *api.ErasureReport:
		// It is compared with the approval in the transaction that changes that.
		return s.limitReports()
	case *api.MachineErasureReport, *api.LogUpload, *api.StopConfirmation:
		// So are these, with their erasure, log request or expunge.
		return nil
	case *api.RefreshRequest:
		// A new name in it waits for an admin; see store/reported_name.go.
		return nil
	case *api.RegisterRequest, *api.EnrollRequest, *api.CertificateRequest, *api.ReplicaRequest, *api.Heartbeat:
		// They ask for something, and report nothing.
		return nil
	}
	return fmt.Errorf("cannot admit a message from a node: there is no rule for %T", message)
}

func (s session) admitReport(ctx context.Context, r *resource.Report) error {
	if err := cmp.Or(s.limitReports(), checkGeneration("generation", r.Generation)); err != nil {
		return err
	}
	if len(r.Reverts) == 0 && s.generations.covers(s.by.NodeID, r.Generation) {
		return nil
	}
	issued, err := s.store.Issued(ctx, s.by.NodeID)
	if err != nil {
		return err
	}
	return issued.Report(r)
}

// admitHealth never refuses results, because the agent polls only after they are accepted. If
// the database went back in time, it sends them again once its polls succeed.
func (s session) admitHealth(ctx context.Context, all *[]api.PlacementHealth) error {
	if err := s.limitReports(); err != nil {
		return err
	}
	issued, err := s.store.Issued(ctx, s.by.NodeID)
	*all = issued.Health(*all)
	return err
}

// limitReports counts a report from the node's agent, or returns an error if the node
// exceeded its rate limit.
func (s session) limitReports() error { return s.reportLimiter.Take(s.now(), s.by.NodeID) }
