package delivery

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/admission"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/proto/overlaykey"
)

// Admit is the step that every message from a node passes before its handler runs. It bounds
// *message, and removes or refuses what was not issued to the node. A type of message that it
// does not know is refused.
func (op Operations) Admit(ctx context.Context, message any) error {
	if err := admission.Bound(message); err != nil {
		return err
	}
	switch m := message.(type) {
	case *api.LinkPoll: // a generation that was not issued holds the node; see checkPollGeneration
		return checkGeneration("holds", m.CurrentGeneration)
	case *resource.Report:
		return op.admitReport(ctx, m)
	case *[]api.PlacementHealth:
		return op.admitHealth(ctx, m)
	case *api.Profile:
		return cmp.Or(op.LimitReports(op.by), checkOverlayKey(*m, op.by.NodeID))
	case *api.Hardware, *api.Software, *api.Services, *api.DeclarationDigests, *api.QuorumReport:
		// They describe only the node itself.
		return op.LimitReports(op.by)
	case *api.StoredQuery:
		// It takes the place of reports.
		return op.LimitReports(op.by)
	case *api.ModuleCertificateRequest:
		// Its placement is compared with the blueprint, and its list counts only with the CA's signature.
		return op.LimitReports(op.by)
	case *api.ErasureReport, *api.PatchResult, *api.BurnInReport:
		// Each is compared with its approval or instruction in the transaction that changes that.
		return op.LimitReports(op.by)
	case *api.MachineErasureReport, *api.LogUpload, *api.StopConfirmation:
		// So are these, with their erasure, log request or expunge.
		return nil
	case *api.RefreshRequest:
		// A new name in it waits for an admin; see registration/reported_name.go.
		return nil
	case *api.RegisterRequest, *api.EnrollRequest, *api.CertificateRequest, *api.ReplicaRequest, *api.Heartbeat:
		// They ask for something, and report nothing.
		return nil
	}
	return fmt.Errorf("cannot admit a message from a node: there is no rule for %T", message)
}

func (op Operations) admitReport(ctx context.Context, r *resource.Report) error {
	if err := cmp.Or(op.LimitReports(op.by), checkGeneration("generation", r.Generation)); err != nil {
		return err
	}
	if len(r.Reverts) == 0 && op.generations.covers(op.by.NodeID, r.Generation) {
		return nil
	}
	issued, err := op.Issued(ctx, op.by.NodeID)
	if err != nil {
		return err
	}
	return issued.Report(r)
}

// admitHealth never refuses results, because the agent polls only after they are accepted. If
// the database went back in time, it sends them again with its next declaration.
func (op Operations) admitHealth(ctx context.Context, all *[]api.PlacementHealth) error {
	if err := op.LimitReports(op.by); err != nil {
		return err
	}
	issued, err := op.Issued(ctx, op.by.NodeID)
	*all = issued.Health(*all)
	return err
}

// checkOverlayKey rejects a profile with a WireGuard key that the node does not prove to hold.
func checkOverlayKey(p api.Profile, nodeID string) error {
	var system inventory.Profile
	if json.Unmarshal(p.Profile, &system) != nil || system.OverlayKey == "" {
		return nil
	}
	if err := overlaykey.Verify(system.OverlayKey, system.OverlayProof, nodeID); err != nil {
		return api.Invalid("profile.overlay_key", "%v", err)
	}
	return nil
}

// checkGeneration validates the declaration generation that an agent reports. It must
// leave room for a higher, valid generation.
func checkGeneration(field string, generation int64) error {
	if generation < 0 || generation > api.MaxGeneration {
		return api.Invalid(field, "must be a generation from 0 to %d", api.MaxGeneration)
	}
	return nil
}
