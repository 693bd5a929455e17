package delivery

import (
	"context"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/pki"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/blueprint"
)

var (
	// For an expunged node, fence_since is the time of the expunge.
	departedNodesQuery = db.Define("module-certificates/departed", `
SELECT node_id, takeovers, COALESCE(last_seen, created_at), fence_since FROM nodes
WHERE (policy = 'expunged' OR state = 'decommissioned') AND (COALESCE(last_seen, created_at) > $1 OR fence_since > $1)`)
	disabledNodesQuery = db.Define("module-certificates/disabled", `
SELECT nodes.node_id, nodes.takeovers FROM registrations r JOIN nodes ON `+store.HeldCondition)
	takenOverNodesQuery = db.Define("module-certificates/taken-over", `
SELECT node_id, takeovers, taken_over_at FROM nodes WHERE takeovers > 0 AND taken_over_at > $1`)
	// holderQuery checks the machine as well as the node. If another machine has just taken the node over, a
	// request of the old machine must not get a certificate with the new machine's serial number.
	holderQuery = db.Define("module-certificates/holder", `SELECT takeovers FROM nodes WHERE node_id = $1 AND server_uuid = $2`)
)

// LinkModuleCertificate issues a certificate of a module's CA to a placement of that module, or of a module
// that depends on it. It stores nothing, because the blueprint already says who may have a certificate.
func (op Operations) LinkModuleCertificate(ctx context.Context, r api.ModuleCertificateRequest) (none api.ModuleCertificate, err error) {
	// Refuse during the recovery from a backup. The calling node may have been expunged after the
	// backup was taken, and the restored database would not show that.
	if err := op.History.CheckNotRecovering(ctx); err != nil {
		return none, err
	}
	var subject pki.ModuleSubject
	var revoked []pki.Revocation
	if err := op.Snapshot(ctx, "checking a request for a module's certificate", func(tx *db.ReadTx) (err error) {
		if subject, err = op.findModuleSubject(tx, r); err != nil {
			return err
		}
		// A placement of the CA's own module is a TLS server. It needs the revocation list to check its clients.
		if subject.Serves {
			revoked, err = op.findRevocations(tx)
		}
		return err
	}); err != nil {
		return none, err
	}
	if err := op.keys.RefreshAuthority(ctx); err != nil { // another replica may have rotated the CA just now
		return none, err
	}
	ca, err := op.Authority.ForModule(r.Module)
	if err != nil {
		return none, err
	}
	out, err := ca.Issue(r.CSR, subject)
	if err != nil {
		return none, err
	}
	if subject.Serves {
		out.CRL, err = ca.RevocationList(revoked, r.CRL)
	}
	return out, err
}

// findModuleSubject returns the subject of the requested certificate, or a problem if the target blueprint
// does not entitle the calling node's placement to one.
func (op Operations) findModuleSubject(from *db.ReadTx, r api.ModuleCertificateRequest) (none pki.ModuleSubject, err error) {
	_, target, err := op.FindTargetBlueprint(from)
	if err != nil {
		return none, err
	}
	holder := pki.Holder{NodeID: op.by.NodeID}
	isCurrent, err := from.Get(holderQuery, []any{op.by.NodeID, op.by.ServerUUID}, &holder.Takeovers)
	if err != nil {
		return none, err
	}
	if n := blueprint.FindNode(target, op.by.NodeID); n != nil && isCurrent {
		i := slices.IndexFunc(n.Placements, func(p api.BlueprintPlacement) bool { return p.ID == r.Placement })
		if i >= 0 && blueprint.IsAdmitted(target, r.Module, n, &n.Placements[i]) {
			module := n.Placements[i].Module
			return pki.ModuleSubject{Holder: holder, Module: module, Address: n.Address, Serves: module == r.Module}, nil
		}
	}
	return none, api.Problemf(api.CodeForbidden,
		"cannot issue a certificate of module %q: this node has no placement %q of that module, or of one that lists it in after",
		r.Module, r.Placement)
}

// findRevocations returns the machines whose certificates from modules' CAs are revoked: those whose
// node has left the fleet, those whose node a replacement machine has taken over, and, temporarily,
// disabled ones.
func (s *Service) findRevocations(from db.Querier) (all []pki.Revocation, err error) {
	now := s.Now()
	record, err := store.FindClockRecord(from)
	if err != nil {
		return nil, err
	}
	since := []any{now.Add(-pki.RevocationTTL)}
	if !record.AllowsExpiry(now) {
		// Old revocations are normally left out, because their certificates have expired. But the control
		// plane's clock may now be ahead of the nodes', which would still accept those certificates.
		since[0] = int64(0)
	}
	if err := from.Each(departedNodesQuery, since, func(scan db.Scan) error {
		var h pki.Holder
		var seen, expunged int64
		err := scan(&h.NodeID, &h.Takeovers, &seen, &expunged)
		all = append(all, pki.Revocation{Holder: h, At: db.FromMicros(max(seen, expunged))})
		return err
	}); err != nil {
		return nil, err
	}
	if err := from.Each(takenOverNodesQuery, since, func(scan db.Scan) error {
		var id string
		var takeovers int64
		var at time.Time
		err := scan(&id, &takeovers, &at)
		// A machine is identified by the node's count of takeovers in its time. Revoke every earlier count.
		for earlier := range takeovers {
			all = append(all, pki.Revocation{Holder: pki.Holder{NodeID: id, Takeovers: earlier}, At: at})
		}
		return err
	}); err != nil {
		return nil, err
	}
	err = from.Each(disabledNodesQuery, nil, func(scan db.Scan) error {
		r := pki.Revocation{At: now, Temporary: true}
		err := scan(&r.NodeID, &r.Takeovers)
		all = append(all, r)
		return err
	})
	return all, err
}
