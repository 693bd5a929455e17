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

// EndSilentSessions marks the connections of new machines to their booter (boot bus sessions) as ended
// if that booter has not reported for api.BooterSilence. It returns the number of sessions that it
// ended. After the control plane starts, the caller must first give booters time to report.
func (s *Service) EndSilentSessions(ctx context.Context, now time.Time) (lost int, err error) {
	since := now.Add(-api.BooterSilence)
	silent, err := db.QueryRows[netboot.OpenSession](ctx, s.DB, "finding silent booters", silentSessionsQuery, since)
	if err != nil {
		return 0, err
	}
	lost = len(silent)
	if lost == 0 {
		return 0, nil
	}
	err = s.Write(ctx, "ending a silent booter's sessions", now, api.SystemCaller, func(t *store.Tx) error {
		all, err := db.Select[netboot.OpenSession](t, silentSessionsQuery, since)
		if err != nil {
			return err
		}
		lost = len(all)
		for _, session := range all {
			reason := fmt.Sprintf("booter %s, which held its connection, has not reported for %s",
				session.Booter, api.BooterSilence)
			if err := netboot.EndBusSession(t, session.UUID, reason); err != nil {
				return err
			}
		}
		return nil
	})
	return lost, err
}

// recordImpostor records a boot conflict, because some host connected to a booter and claimed to be the
// machine m during m's setup. It is for a connection that the booter refused, or that came from another
// NIC than the approved one. Such a connection receives nothing, so the setup can continue.
func recordImpostor(t *store.Tx, m *store.Machine, c api.SessionChange) error {
	r, err := store.FindBootRecord(t, m.Registration.AnnouncedMAC)
	if err != nil {
		return err
	}
	reason := fmt.Sprintf("a connection from %s (NIC %s) claimed to be this machine during its setup, and was refused", c.Source, c.MAC)
	return t.RecordBootConflict(m.UUID, r, api.BootConflict{Reason: reason})
}

// voidOnOtherConnection handles a new connection c to a booter from a host that claims to be the machine
// m, while m is being set up. The approval of a setup is valid only for the boot that the operator
// reviewed. The function therefore cancels the approval, unless c is plainly another host's or the
// lifecycle rules accept c as a reconnection from the reviewed boot. endReason says why the approved
// connection ended, and is "" if that connection may still be open.
func voidOnOtherConnection(t *store.Tx, m *store.Machine, c api.SessionChange, endReason string) error {
	r := m.Registration
	if m.StoredState != api.SettingUp {
		return nil
	}
	if c.Session == "" {
		return recordImpostor(t, m, c) // the booter refused the connection
	}
	if c.Session == r.SetupSession || c.Session == r.SessionID {
		return nil
	}
	if c.MAC != r.AnnouncedMAC {
		return recordImpostor(t, m, c)
	}
	// A machine generates a new key at each boot. If it has none, nothing shows that a new connection
	// comes from the approved boot.
	keyless := r.SetupKey == ""
	hasOtherKey := c.PublicKey != "" && c.PublicKey != r.SetupKey
	f := lifecycle.Facts{OtherSession: true, OtherKey: keyless || hasOtherKey}
	if _, _, err := m.Transition(lifecycle.Void, f); api.IsCode(err, api.CodeConflict) {
		return nil // the same machine reconnected
	}

	reason := fmt.Sprintf("another connection from %s (NIC %s) claimed this machine's name on the boot bus after the approval",
		c.Source, c.MAC)
	if endReason != "" {
		reason = fmt.Sprintf("after the approval %s; an approval is valid for one connection only, "+
			"and the machine reconnected from %s (NIC %s)", endReason, c.Source, c.MAC)
	}
	if r.SetupPermit == lifecycle.NoPermit {
		reason += "; nothing was written to its disks: approve again"
	} else {
		reason += ", while its setup may have been running: restart it and check its disks before you approve again"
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
	if reason == "" || m.StoredState != api.AwaitingSetup {
		return err
	}
	var p *api.Problem
	if !errors.As(err, &p) || p.Code != api.CodeConflict {
		return err
	}
	explained := *p
	explained.Detail = fmt.Sprintf("machine %s is disconnected: %s. Nothing was approved. "+
		"If it is powered on, it reconnects within a minute of its booter's return; otherwise restart it. "+
		"When \"muster machine show\" reports it connected, plan again", m.UUID, reason)
	return &explained
}

// Heartbeat records that the calling machine is alive. It runs no SQL, because last-seen times are
// buffered in memory and written in batches.
func (op Operations) Heartbeat(_ context.Context, _ api.Heartbeat) (api.HeartbeatReply, error) {
	op.RecordHeartbeat(op.Now(), op.by.ServerUUID)
	return api.HeartbeatReply{NextSeconds: op.NextHeartbeatSeconds()}, nil
}

// NextHeartbeatSeconds returns the heartbeat interval with a random jitter of up to a fifth in either
// direction, to spread out machines that started together.
func (s *Service) NextHeartbeatSeconds() int {
	interval := int64(s.heartbeatInterval / time.Second)
	return int(interval - interval/5 + rand.Int64N(max(1, 2*interval/5)))
}
