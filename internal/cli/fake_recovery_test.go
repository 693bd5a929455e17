package cli_test

import (
	"context"
	"slices"
	"time"

	"muster.internal/api"
)

// enterRecovery makes the fleet look like one whose database lost a day, with its first node held.
func (m *fakeFleet) enterRecovery() {
	restored := time.Date(2026, 3, 1, 2, 0, 0, 0, time.UTC)
	lost := restored.Add(24 * time.Hour)
	m.recovery = api.Recovery{Active: true, Cause: "the database was restored", RestoredSeq: 40, RestoredAt: restored, LostSeq: 57, LostAt: lost,
		RevocationsUnknown: true,
		LostChanges: []api.LostChange{{Revocation: api.RevocationRepeated, Note: "the key is revoked",
			AuditEntry: api.AuditEntry{Seq: 57, At: lost, Actor: "operator:ada", Action: "revoke_key", Subject: "key/abcdefghijkl"}}},
		Held:      []api.HeldNode{{NodeID: m.nodes[0].ID, Hostname: m.nodes[0].Hostname, Compared: true, Remove: []string{"service:db"}, Change: []string{"file:/etc/motd"}}},
		HeldTotal: 1, Unchecked: 2}
}

func (m *fakeFleet) Recovery(context.Context) (api.Recovery, error) { return m.recovery, nil }

func (m *fakeFleet) ResumeFromRecovery(ctx context.Context) error {
	if api.IsDryRun(ctx) {
		return api.ErrDryRun
	}
	m.recovery.Active, m.recovery.Unchecked = false, 0
	return nil
}

func (m *fakeFleet) AcceptRollback(ctx context.Context, r api.AcceptRollbackRequest) error {
	if api.IsDryRun(ctx) {
		return api.ErrDryRun
	}
	m.recovery.Held = slices.DeleteFunc(m.recovery.Held, func(n api.HeldNode) bool { return slices.Contains(r.Nodes, n.NodeID) })
	m.recovery.HeldTotal = len(m.recovery.Held)
	return nil
}
