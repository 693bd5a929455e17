package registration

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/netboot"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/proto/setup"
)

var silentSessionsQuery = db.Define("links/silent", `
SELECT server_uuid AS uuid, session_booter AS booter
FROM registrations r
LEFT JOIN booters b ON b.name = r.session_booter
WHERE r.session <> '' AND r.session_booter <> '' AND r.state IN ('awaiting_setup', 'setting_up')
 AND r.last_seen <= $1 AND COALESCE(b.last_seen, 0) <= $1 ORDER BY server_uuid`)

// EndSilentSessions ends the boot bus sessions of booters that have not reported for
// BooterSilence. After startup, give booters time to report before calling it.
func (s *Service) EndSilentSessions(ctx context.Context, now time.Time) (lost int, err error) {
	since := now.Add(-netboot.BooterSilence)
	if err := s.Read(ctx, "finding silent booters", func(r *db.ReadTx) error {
		found, err := db.Select[netboot.OpenSession](r, silentSessionsQuery, since)
		lost = len(found)
		return err
	}); err != nil || lost == 0 {
		return 0, err
	}
	err = s.Write(ctx, "ending a silent booter's sessions", now, api.SystemCaller, func(t *store.Tx) error {
		all, err := db.Select[netboot.OpenSession](t, silentSessionsQuery, since)
		if err != nil {
			return err
		}
		lost = len(all)
		for _, h := range all {
			if err := netboot.EndBusSession(t, h.UUID, fmt.Sprintf("booter %s, which held its connection, has not reported for %s", h.Booter, netboot.BooterSilence)); err != nil {
				return err
			}
		}
		return nil
	})
	return lost, err
}

// recordStranger notes a connection that claimed to be a machine during its setup, but was refused or
// came from another NIC than the approved one. It receives nothing, so it need not end the setup.
func recordStranger(t *store.Tx, m *store.Machine, c api.SessionChange) error {
	r, err := store.FindBootRecord(t, m.Registration.AnnouncedMAC)
	if err != nil {
		return err
	}
	reason := fmt.Sprintf("a connection from %s (NIC %s) claimed to be this machine during its setup, and was refused", c.Source, c.MAC)
	return t.RecordBootConflict(m.UUID, r, api.BootConflict{Reason: reason})
}

// voidOnOtherConnection cancels a setup approval when another boot bus connection has taken
// the machine's queue name from its own address, if the lifecycle rules allow it. The last argument is the
// reason why the approved connection ended, or "" if it may still be open.
func voidOnOtherConnection(t *store.Tx, m *store.Machine, c api.SessionChange, endReason string) error {
	if m.StoredState != api.SettingUp || c.Session != "" && (c.Session == m.Registration.SetupSession || c.Session == m.Registration.SessionID) {
		return nil
	}
	if c.Session == "" || c.MAC != m.Registration.AnnouncedMAC {
		return recordStranger(t, m, c)
	}
	// Without a key, nothing shows that a new connection comes from the approved boot.
	keyless := m.Registration.SetupKey == ""
	f := lifecycle.Facts{OtherSession: true, OtherKey: keyless || c.PublicKey != "" && c.PublicKey != m.Registration.SetupKey}
	if _, _, err := m.Transition(lifecycle.Void, f); api.IsCode(err, api.CodeConflict) {
		return nil // the same machine reconnected
	}
	reason := fmt.Sprintf("another connection from %s (NIC %s) claimed this machine's name on the boot bus after the approval", c.Source, c.MAC)
	if endReason != "" {
		reason = fmt.Sprintf("after the approval %s; an approval is valid for one connection only, and the machine reconnected from %s (NIC %s)", endReason, c.Source, c.MAC)
		switch {
		case m.Registration.BundleTaken && keyless:
			reason += ", while its setup may have been running: restart it and check its disks before you approve again"
		case !m.Registration.BundleTaken && f.OtherKey && !keyless:
			reason += ", after a reboot; nothing was run on it: check its disks and approve again"
		case !m.Registration.BundleTaken:
			reason += "; nothing was run on it: approve again"
		default:
			reason += ", after a reboot, while its setup may have been running: check its disks before you approve again"
		}
	}
	if c.Reason != "" {
		reason += ": " + c.Reason
	}
	return t.EndWithReason(m, lifecycle.Void, f, setup.CutReason(reason))
}

// explainUnreachable replaces the message of a rejected setup approval with the reason
// and remedy if the machine is disconnected.
func explainUnreachable(m *store.Machine, err error) error {
	reason := m.Registration.UnreachableReason()
	var p *api.Problem
	if reason == "" || m.StoredState != api.AwaitingSetup || !errors.As(err, &p) || p.Code != api.CodeConflict {
		return err
	}
	q := *p
	q.Detail = fmt.Sprintf("machine %s is disconnected: %s. Nothing was approved. If it is powered on, it reconnects within a minute of its booter's return; otherwise restart it. "+
		"When \"muster machine show\" reports it connected, plan again", m.UUID, reason)
	return &q
}

// Heartbeat records that a machine is alive. It needs no SQL: the key is cached, and
// last-seen times are written in batches.
func (op Operations) Heartbeat(_ context.Context, _ api.Heartbeat) (api.HeartbeatReply, error) {
	op.RecordHeartbeat(op.Now(), op.by.ServerUUID)
	return api.HeartbeatReply{NextSeconds: op.NextHeartbeatSeconds()}, nil
}

// NextHeartbeatSeconds returns the heartbeat interval with jitter, to spread out
// machines that started together.
func (s *Service) NextHeartbeatSeconds() int {
	interval := int64(s.heartbeatInterval / time.Second)
	return int(interval - interval/5 + rand.Int64N(max(1, 2*interval/5)))
}
