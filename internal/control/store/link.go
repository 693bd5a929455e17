package store

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/proto/setup"
)

// BooterSilence is how long a booter may go without reporting before its bus sessions
// count as lost. It is three report intervals.
const BooterSilence = 45 * time.Second

// link identifies the booter that holds a machine's bus session and, once the session
// has ended, the reason.
type link struct {
	booter, run string
	seq         int64 // feed position of the announcement; older booter reports do not cover it
	over        string
}

var (
	linksOf = define("links/of-booter", `
SELECT server_uuid, session, session_run FROM registrations
WHERE session_booter = $1 AND session <> '' AND session_seq <= $2 AND state IN ('awaiting_setup', 'setting_up') ORDER BY server_uuid`)
	linksSilent = define("links/silent", `
SELECT server_uuid, session_booter FROM registrations r LEFT JOIN booters b ON b.name = r.session_booter
WHERE r.session <> '' AND r.session_booter <> '' AND r.state IN ('awaiting_setup', 'setting_up')
 AND r.last_seen <= $1 AND COALESCE(b.last_seen, 0) <= $1 ORDER BY server_uuid`)
)

// away returns the reason why a machine that awaits or is running setup is unreachable.
// It returns "" if the machine is connected or in another state.
func (r *registration) away() string {
	switch {
	case r.session != "" || r.State != api.AwaitingSetup && r.State != api.SettingUp:
		return ""
	case r.link.over == "":
		return "it has not announced itself on the boot bus since it entered this state"
	}
	return r.link.over
}

// stillAway replaces a rejected approval's message with the reason and remedy if the
// machine is disconnected.
func (m *machine) stillAway(err error) error {
	why := m.reg.away()
	var p *api.Problem
	if why == "" || m.had != api.AwaitingSetup || !errors.As(err, &p) || p.Code != api.CodeConflict {
		return err
	}
	q := *p
	q.Detail = fmt.Sprintf("machine %s is disconnected: %s. Nothing was approved. If it is powered on, it reconnects within a minute of its booter's return; otherwise restart it. "+
		"When \"muster registration show\" reports it connected, plan again", m.uuid, why)
	return &q
}

// lose records that a machine's bus session ended. It voids an approval whose bundle
// was not fetched, since the bundle can no longer be fetched. A setup that may be
// running continues until the machine reconnects or the deadline passes.
func (t *tx) lose(uuid, why string) error {
	m, err := t.load(uuid)
	if err != nil {
		return err
	}
	return t.lost(m, why, detail{"booter": m.reg.link.booter})
}

func (t *tx) lost(m *machine, why string, d detail) error {
	m.reg.session, m.reg.link.over = "", setup.CutReason(why)
	d["reason"] = m.reg.link.over
	seq, err := t.record("session_lost", subject(m.uuid), d)
	if err != nil {
		return err
	}
	m.reg.seq = seq
	if err := t.putRegistration(m.reg, m.had); err != nil {
		return err
	}
	if m.had == api.SettingUp && !m.reg.BundleTaken {
		return t.end(m, lifecycle.Void, lifecycle.Facts{SessionOver: true}, setup.CutReason(fmt.Sprintf(
			"after the approval %s; an approval is valid for one connection only, and nothing was run on the machine: approve again when it reconnects", why)))
	}
	return t.tellSetup(m, "the machine disconnected from the boot bus: "+m.reg.link.over)
}

// tellSetup appends a status line to the log of a running setup.
func (t *tx) tellSetup(m *machine, text string) error {
	if m.had != api.SettingUp {
		return nil
	}
	return t.appendLines(m.uuid, []api.SetupStep{{At: t.now, Text: text}}, 0)
}

// held is a bus session that a machine announced itself on and that is believed to be
// open.
type held struct{ uuid, booter, session, run string }

// heldBy returns the sessions announced through a booter up to a feed position.
func (t *tx) heldBy(booter string, upTo int64) (all []held, err error) {
	err = t.each(linksOf, []any{booter, upTo}, func(scan func(...any) error) error {
		h := held{booter: booter}
		err := scan(&h.uuid, &h.session, &h.run)
		all = append(all, h)
		return err
	})
	return all, err
}

// settleLinks ends the sessions that are attributed to a booter but missing from its
// report.
func (t *tx) settleLinks(b api.BooterStatus) error {
	if b.Run == "" {
		return nil // the report does not list sessions
	}
	all, err := t.heldBy(b.Booter, b.Seq)
	if err != nil {
		return err
	}
	for _, h := range all {
		why := fmt.Sprintf("booter %s no longer holds its connection", b.Booter)
		switch {
		case slices.Contains(b.Sessions, h.session):
			continue
		case h.run != b.Run:
			why = restarted(b.Booter)
		case b.Stopped:
			why = fmt.Sprintf("booter %s was stopped, which ended the machine's connection to it", b.Booter)
		}
		if err := t.lose(h.uuid, why); err != nil {
			return err
		}
	}
	return nil
}

func restarted(booter string) string {
	return fmt.Sprintf("booter %s was restarted, which ended the machine's connection to it", booter)
}

// LoseSilent ends the sessions of booters that have not reported for BooterSilence.
// After startup, give booters time to report before calling it.
func (s *Store) LoseSilent(ctx context.Context, now time.Time) (lost int, err error) {
	since := micro(now.Add(-BooterSilence))
	silent := func(from source) (all []held, err error) {
		err = from.each(linksSilent, []any{since}, func(scan func(...any) error) error {
			var h held
			err := scan(&h.uuid, &h.booter)
			all = append(all, h)
			return err
		})
		return all, err
	}
	if err := s.read(ctx, "finding silent booters", func(r *reading) error {
		found, err := silent(r)
		lost = len(found)
		return err
	}); err != nil || lost == 0 {
		return 0, err
	}
	err = s.write(ctx, "ending a silent booter's sessions", now, api.SystemCaller, func(t *tx) error {
		all, err := silent(t)
		if err != nil {
			return err
		}
		lost = len(all)
		for _, h := range all {
			if err := t.lose(h.uuid, fmt.Sprintf("booter %s, which held its connection, has not reported for %s", h.booter, BooterSilence)); err != nil {
				return err
			}
		}
		return nil
	})
	return lost, err
}

// newcomer voids an approval when another connection claims the machine's name, if the
// lifecycle rules allow it. The last argument is the reason why the approved connection
// ended, or "" if it may still be open.
func (t *tx) newcomer(m *machine, c api.SessionChange, gone string) error {
	if m.had != api.SettingUp || c.Session != "" && (c.Session == m.reg.setupSession || c.Session == m.reg.session) {
		return nil
	}
	f := lifecycle.Facts{OtherSession: true, OtherKey: c.PublicKey != "" && c.PublicKey != m.reg.setupKey}
	if _, _, err := m.raise(lifecycle.Void, f); api.IsCode(err, api.CodeConflict) {
		return nil // the same machine reconnected
	}
	reason := fmt.Sprintf("another connection from %s (NIC %s) claimed this machine's name on the boot bus after the approval", c.Source, c.MAC)
	if gone != "" {
		reason = fmt.Sprintf("after the approval %s; an approval is valid for one connection only, and the machine reconnected from %s (NIC %s)", gone, c.Source, c.MAC)
		switch {
		case !m.reg.BundleTaken && f.OtherKey:
			reason += ", after a reboot; nothing was run on it: check its disks and approve again"
		case !m.reg.BundleTaken:
			reason += "; nothing was run on it: approve again"
		default:
			reason += ", after a reboot, while its setup may have been running: check its disks before you approve again"
		}
	}
	if c.Reason != "" {
		reason += ": " + c.Reason
	}
	return t.end(m, lifecycle.Void, f, setup.CutReason(reason))
}

// goneBefore returns the reason why a machine's previous connection ended, or "" if it
// may still be open.
func (r *registration) goneBefore(a api.Announcement) string {
	switch {
	case r.session == "":
		return r.link.over
	case r.link.booter == a.Booter && r.link.run != "" && a.Run != "" && r.link.run != a.Run:
		return restarted(a.Booter)
	}
	return ""
}

// attach binds the registration to the announcement's bus session.
func (r *registration) attach(a api.Announcement) {
	r.session, r.source = a.Session, a.Source
	r.link = link{booter: a.Booter, run: a.Run, seq: r.link.seq}
	r.DisconnectReason = ""
}
