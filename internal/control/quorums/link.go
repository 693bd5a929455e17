package quorums

import (
	"context"
	"crypto/ed25519"
	"encoding/json"
	"net/netip"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/membership"
	"muster.internal/internal/domain/quorum"
)

var (
	getReportQuery = db.Define("quorum-members/report", `SELECT quorum, standing, report FROM quorum_members WHERE node_id = $1`)
	putReportQuery = db.Define("quorum-members/put-report", `
INSERT INTO quorum_members (node_id, quorum, standing, report) VALUES ($1, '', '', $2) ON CONFLICT (node_id) DO UPDATE SET report = $2`)
	versionQuery = db.Define("quorum-members/version", `SELECT `+QuorumVersionSQL)
	nodeIDsQuery = db.Define("quorum-members/ids", `SELECT node_id FROM quorum_members WHERE quorum = $1`)
)

// parseReport validates and converts what a node reports about itself as a member of a trust quorum.
func parseReport(nodeID string, in api.QuorumReport) (membership.Report, error) {
	r := membership.Report{
		Member:    quorum.NewMemberID(nodeID, in.Key),
		Addresses: in.Addresses,
		Quorum:    in.Quorum,
		Disks:     in.Disks,
		Error:     in.Error,
	}
	failedWithoutKey := len(in.Key) == 0 && in.Error != ""
	switch {
	case len(in.Key) != ed25519.PublicKeySize && !failedWithoutKey:
		return r, api.Invalid("key", "must be an Ed25519 public key")
	case len(in.Addresses) > api.MaxQuorumAddresses:
		return r, api.Invalid("addresses", "a member may have at most %d", api.MaxQuorumAddresses)
	case in.Quorum != "" && membership.LabelValueOf(in.Quorum) == "":
		return r, api.Invalid("quorum", "is not the name of a quorum")
	case len(in.State) > 0 && json.Unmarshal(in.State, &r.State) != nil, len(r.State.Revoked) > quorum.MaxMembers:
		return r, api.Invalid("state", "is not the report of a member")
	}
	for _, a := range in.Addresses {
		if !isMemberAddress(a) {
			return r, api.Invalid("addresses", "%.80q is not IP:PORT", a)
		}
	}
	return r, nil
}

// isMemberAddress reports whether text is IP:PORT. It also requires short, printable text, because
// netip accepts anything as the zone of an IPv6 address.
func isMemberAddress(text string) bool {
	_, err := netip.ParseAddrPort(text)
	return err == nil && len(text) <= 80 && api.Printable(text)
}

// LinkQuorum stores what the calling node reports about itself as a member of a trust quorum. It
// returns the node's assignment: the control plane's instruction for the member, and its peers. A
// report that equals the stored one causes no write.
func (op Operations) LinkQuorum(ctx context.Context, in api.QuorumReport) (out api.QuorumAssignment, err error) {
	now := op.Now()
	if err := op.History.CheckNotRecovering(ctx); err != nil {
		return api.QuorumAssignment{}, err
	}
	report, err := parseReport(op.by.NodeID, in)
	if err != nil {
		return out, err
	}

	var prev membership.Report
	var stored string // prev as JSON
	var isAhead bool  // the member knows a newer epoch than the database
	if err := op.Snapshot(ctx, "reading a member's assignment", func(r *db.ReadTx) error {
		n, name := membership.Node{Report: &report}, ""
		if _, err := r.Get(getReportQuery, []any{op.by.NodeID}, &name, &n.Standing, &stored); err != nil {
			return err
		}
		prev = membership.Report{}
		json.Unmarshal([]byte(stored), &prev) // before the first report, stored is empty and prev stays zero
		if len(in.Key) == 0 {
			// The agent has failed and has no key. The node stays the same member, but its state is dropped, so
			// that the quorum does not rely on its share of the secret.
			report = membership.Report{Member: prev.Member, Addresses: prev.Addresses, Quorum: prev.Quorum, Error: report.Error}
		}
		q, err := findQuorumRecord(r, name)
		if err != nil {
			return err
		}
		isAhead = q != nil && report.Quorum == name && report.State.LastEpoch > q.Group.LastEpoch
		out, err = op.newAssignment(q, &n)
		return err
	}); err != nil {
		return out, err
	}
	if report.Member == "" {
		return out, nil // the node has never reported a key
	}

	text, err := json.Marshal(report)
	if err != nil {
		return out, err
	}
	if stored == string(text) {
		return out, nil
	}
	return out, op.Write(ctx, "saving a member's report", now, op.by, func(t *store.Tx) error {
		// Audit each report that can change the quorum. A node may cause only a limited number of audit
		// entries, so this also limits how often a faulty node can cause such changes.
		memberChanged := prev.Member != report.Member || prev.Claim() != report.Claim() ||
			!slices.Equal(prev.Addresses, report.Addresses)
		if isAhead || memberChanged {
			detail := db.Detail{"member": report.Member, "addresses": report.Addresses, "quorum": report.Claim()}
			if _, err := t.Audit(actionAnnounce, store.NodeSubject(op.by.NodeID), detail); err != nil {
				return err
			}
		}
		if _, err := t.Exec(putReportQuery, op.by.NodeID, string(text)); err != nil {
			return err
		}
		return t.TouchQuorum(op.by.NodeID)
	})
}

// newAssignment returns the instruction and the peers to send to node n. q is the node's quorum, or nil.
func (s *Service) newAssignment(q *Quorum, n *membership.Node) (a api.QuorumAssignment, err error) {
	if q == nil {
		a.Version = quorumVersionNone
		if claim := n.Report.Claim(); claim != "" {
			// The node claims to be in a quorum. An instruction without an epoch makes it send the quorum's
			// certificate, which proves the claim.
			a.SigningKey = s.publicKey()
			a.Instruction, err = json.Marshal(quorum.Instruction{Quorum: claim})
		}
		return a, err
	}
	a = api.QuorumAssignment{Version: q.Version}
	if q.Instructs(n) {
		a.SigningKey, a.Peers = s.publicKey(), q.Peers
		a.Instruction, err = json.Marshal(q.Group.Instruction())
	}
	return a, err
}

// QuorumVersion returns the version of a node's api.QuorumAssignment, by which the node's agent can tell
// that the assignment has changed.
func (s *Service) QuorumVersion(ctx context.Context, nodeID string) (version string, err error) {
	err = s.Read(ctx, "reading the version of a member's assignment", func(r *db.ReadTx) error {
		_, err := r.Get(versionQuery, []any{nodeID}, &version)
		return err
	})
	return version, err
}

// quorumNodeIDs returns the nodes that are assigned to a quorum.
func (s *Service) quorumNodeIDs(ctx context.Context, name string) ([]string, error) {
	return db.Load(ctx, s.Read, "listing a quorum's nodes", func(r *db.ReadTx) ([]string, error) {
		return db.Select[string](r, nodeIDsQuery, name)
	})
}

// wakeMembers wakes the long polls of the nodes whose trust quorum has changed according to the given audit
// entries. It wakes all nodes if the quorum policy has changed, or if a quorum's nodes cannot be read.
func (s *Service) wakeMembers(ctx context.Context, entries []api.AuditEntry) {
	for _, e := range entries {
		if e.Subject == quorumPolicySubject() { // the policy concerns every node
			s.Watcher.WakeAll()
		}
		name, isQuorum := strings.CutPrefix(e.Subject, quorumSubject(""))
		if !isQuorum {
			continue
		}
		ids, err := s.quorumNodeIDs(ctx, name)
		if err != nil {
			s.Watcher.WakeAll()
		}
		for _, id := range ids {
			s.Watcher.Wake(id)
		}
	}
}
