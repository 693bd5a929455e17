package delivery

import (
	"context"
	"encoding/json"
	"fmt"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/admission"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/proto/overlaykey"
)

// Admit checks a message from a node before the message's handler runs. The message is passed as a pointer,
// and may be modified. Admit limits its size, and removes or refuses statements about declaration generations
// and placements that the node was never given. It refuses a type of message for which it has no rule.
func (op Operations) Admit(ctx context.Context, message any) error {
	if err := admission.Bound(message); err != nil {
		return err
	}
	switch m := message.(type) {
	case *api.LinkPoll:
		// A poll that stands in for unchanged reports counts against their rate limit.
		if m.Skipped != nil {
			if err := op.LimitReports(op.by); err != nil {
				return err
			}
		}
		if err := admitPause(&m.Pause); err != nil {
			return err
		}
		// Only the generation's range is checked here. If the generation was never issued, checkPollGeneration
		// later stops all deliveries to the node.
		return checkGeneration("holds", m.CurrentGeneration)
	case *resource.Report:
		return op.admitReport(ctx, m)
	case *[]api.PlacementHealth:
		return op.admitHealth(ctx, m)
	case *api.Profile:
		if err := op.LimitReports(op.by); err != nil {
			return err
		}
		return checkOverlayKey(*m, op.by.NodeID)
	case *api.Hardware, *api.Software, *api.Services, *api.DeclarationDigests, *api.QuorumReport:
		// These messages describe only the node itself.
		return op.LimitReports(op.by)
	case *api.ModuleCertificateRequest:
		// The handler checks the placement against the blueprint, and uses the revocation list in the request
		// only if the CA has signed it.
		return op.LimitReports(op.by)
	case *api.ErasureReport, *api.PatchVersions, *api.PermissionRequest, *api.BurnInReport:
		// Each handler compares the message with the stored approval or order, within its transaction.
		return op.LimitReports(op.by)
	case *api.MachineErasureReport, *api.LogUpload, *api.StopConfirmation:
		// Each handler compares the message with the stored erasure, log request or expunge.
		return nil
	case *api.RefreshRequest:
		// A new hostname in the request takes effect only after an admin accepts it; see
		// registration/hostname_reported.go.
		return nil
	case *api.RegisterRequest, *api.EnrollRequest, *api.CertificateRequest, *api.ReplicaRequest, *api.Heartbeat:
		// These messages are requests, and make no statement that could be false.
		return nil
	}
	return fmt.Errorf("cannot admit a message from a node: there is no rule for %T", message)
}

func (op Operations) admitReport(ctx context.Context, r *resource.Report) error {
	if err := op.LimitReports(op.by); err != nil {
		return err
	}
	if err := checkGeneration("generation", r.Generation); err != nil {
		return err
	}
	if len(r.Reverts) == 0 && op.generations.covers(op.by.NodeID, r.Generation) {
		return nil // the cache shows that the generation was issued, so no query is needed
	}
	issued, err := op.Issued(ctx, op.by.NodeID)
	if err != nil {
		return err
	}
	// Refuse a report about a declaration that the node was never given, and drop reverts that name one.
	return issued.Report(r)
}

// admitHealth removes the health results of placements that the node was not given. It does not refuse the
// whole message, because an agent does not poll for updates until its results have been accepted. If the
// placements are unknown only because the database was restored, nothing is lost for good: the agent sends
// its results again after its next declaration.
func (op Operations) admitHealth(ctx context.Context, all *[]api.PlacementHealth) error {
	if err := op.LimitReports(op.by); err != nil {
		return err
	}
	issued, err := op.Issued(ctx, op.by.NodeID)
	*all = issued.Health(*all)
	return err
}

// checkOverlayKey rejects a profile with a WireGuard public key, unless the profile proves that the node has
// the private key.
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

// checkGeneration checks the range of a declaration generation that an agent reports. The upper limit
// ensures that the control plane can still issue a higher generation.
func checkGeneration(field string, generation int64) error {
	if generation < 0 || generation > api.MaxGeneration {
		return api.Invalid(field, "must be a generation from 0 to %d", api.MaxGeneration)
	}
	return nil
}
