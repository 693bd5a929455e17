package store

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
)

const (
	// conflictsKept is the maximum number of conflicting machines recorded on one
	// registration.
	conflictsKept = 8
	// conflictAgain is the minimum interval between audit entries for one conflicting
	// machine, which announces itself every minute.
	conflictAgain = time.Hour
)

// Announce processes a machine's announcement from the boot bus. If the hardware
// evidence conflicts with a registered machine, the announcement is rejected and the
// conflict is recorded on the existing registration.
func (s *Store) Announce(ctx context.Context, now time.Time, by api.Caller, a api.Announcement) (api.Announced, error) {
	var reply api.Announced
	uuid, what, err := read(a.ServerUUID, a.Sysinfo)
	if err != nil {
		return reply, err
	}
	if what.facts.UUID != uuid {
		return reply, api.Invalid("sysinfo.UUID", "the sysinfo has UUID %s, but the machine connected as %s", what.facts.UUID, uuid)
	}
	if a.MAC, err = api.ParseMAC(a.MAC); err != nil {
		return reply, api.Invalid("mac", "%v", err)
	}
	if a.Session == "" {
		return reply, api.Invalid("session", "an announcement requires a bus session")
	}
	if err := checkLines("session", a.Session, "source", a.Source, "public_key", a.PublicKey, "booter", a.Booter, "run", a.Run); err != nil {
		return reply, err
	}
	if a.PublicKey == "" {
		a.PublicKey = what.facts.PublicKey
	}
	what.facts.AdminMAC = a.MAC
	if !slices.Contains(what.facts.MACs, a.MAC) {
		what.facts.MACs = append(what.facts.MACs, a.MAC)
	}
	var refused error
	err = s.write(ctx, "announcing", now, by, func(t *tx) error {
		reply, refused, err = t.announce(uuid, a, what)
		return err
	})
	if err == nil {
		err = refused
	}
	return reply, err
}

// checkLines validates that each value is a single short printable line. Its arguments
// alternate between field name and value.
func checkLines(pairs ...string) error {
	for i := 0; i < len(pairs); i += 2 {
		if s := pairs[i+1]; len(s) > 512 || !api.Printable(s) {
			return api.Invalid(pairs[i], "must be one printable line of at most 512 bytes")
		}
	}
	return nil
}

// announce applies an announcement. It returns a rejection separately from err because
// a rejection's side effects must be committed: the conflict on the existing
// registration, and the voiding of an approval.
func (t *tx) announce(uuid string, a api.Announcement, what said) (reply api.Announced, refused, err error) {
	m, err := t.load(uuid, a.MAC)
	if err != nil {
		return reply, nil, err
	}
	sh, err := t.shared()
	if err != nil {
		return reply, nil, err
	}
	if row, is := sh.UUID(uuid); is && m.had == lifecycle.NoRegistration {
		refused, err = t.defaultUUID(m, uuid, row, sh, a.MAC, what)
		return reply, refused, err
	}
	incumbent, verdict, err := t.judge(m, sh, what)
	if err != nil {
		return reply, nil, err
	}
	f := lifecycle.Facts{SameMachine: incumbent == nil, Admitted: true}
	var slot *api.Window
	if m.had == lifecycle.NoRegistration {
		if slot, f.Admitted, err = t.admitted(); err != nil {
			return reply, nil, err
		}
	}
	// A different machine on its own NIC only waits as a conflicting machine. It never
	// receives anything from the existing machine's setup, and it must not be able to
	// end that setup: otherwise two machines with one UUID could never be set up.
	if f.SameMachine || a.MAC == m.reg.bootMAC {
		if err := t.newcomer(m, api.SessionChange{Session: a.Session, MAC: a.MAC, Source: a.Source, PublicKey: a.PublicKey}, m.reg.goneBefore(a)); err != nil {
			return reply, nil, err
		}
	}
	next, _, err := m.raise(lifecycle.Announce, f)
	if err != nil {
		if !api.IsCode(err, api.CodeConflict) || f.SameMachine {
			return reply, nil, err
		}
		return reply, waiting(err, verdict), t.contest(incumbent, uuid, what, verdict, a.MAC, a.Source)
	}
	if err := t.settledIn(m, a.MAC); err != nil {
		return reply, nil, err
	}
	if m.had == lifecycle.NoRegistration {
		if err := t.roomForMachine(a.MAC); err != nil {
			return reply, nil, err
		}
	}
	if slot != nil {
		if err := t.takeSlot(*slot, uuid); err != nil {
			return reply, nil, err
		}
	}
	reply, err = t.listen(m, next, a, what)
	return reply, nil, err
}

// listen stores an accepted announcement. In awaiting_setup it stores the full sysinfo.
// In other states it updates last_seen, and rebinds the bus session during setup.
func (t *tx) listen(m *machine, next lifecycle.State, a api.Announcement, what said) (reply api.Announced, err error) {
	reply.State = next.Registration
	if next.Registration == api.AwaitingSetup {
		reply.Survey, err = t.hear(m, next, a, what)
		return reply, err
	}
	if _, err := t.exec(machineSeen, m.uuid, micro(t.now)); err != nil {
		return reply, err
	}
	if m.had == api.SettingUp && m.reg.session != a.Session {
		// The machine reconnected during its setup.
		return reply, t.rebind(m, a)
	}
	return reply, nil
}

// admitted reports whether a new machine may announce itself, either because the policy
// allows it or because an enrollment window is open. In the second case it returns the
// window, and the caller takes a slot. Admission does not approve the machine.
func (t *tx) admitted() (slot *api.Window, ok bool, err error) {
	p, err := findPolicy(t)
	if err != nil || p.AutoEnroll {
		return nil, err == nil, err
	}
	w, err := findWindow(t, api.EnrollmentWindow, t.now)
	if err != nil || !w.Open {
		return nil, false, err
	}
	return &w, true, nil
}

// judge returns the registered machine that the announcing machine conflicts with, or
// nil. That is the owner of its UUID, NICs or disks or, if m is already registered, the
// owner of a NIC that m reports for the first time. Machines whose UUID is in the
// trailing arguments are ignored.
func (t *tx) judge(m *machine, sh *inventory.Shared, what said, but ...string) (*machine, inventory.Verdict, error) {
	if m.had == lifecycle.NoRegistration {
		return t.rival(m.uuid, sh, sh.Evidence(what.facts), but...)
	}
	v := inventory.Judge(sh.EvidenceOf(m.reg.Registration), sh.Evidence(what.facts))
	if v.Outcome == inventory.Conflict {
		return m, v, nil
	}
	h, _, v, err := t.holder(m, sh, what, but...)
	return h, v, err
}

// waiting adds the reason for a conflict, and the actions that resolve it, to a
// rejection.
func waiting(err error, v inventory.Verdict) error {
	var p *api.Problem
	if !errors.As(err, &p) {
		return err
	}
	q := *p
	q.Detail = fmt.Sprintf("%s: %s. An operator must resolve the conflict: see muster machine ls, then choose one of %s", p.Detail, v.Reason, strings.Join(v.Case.Verbs(), ", "))
	q.Allowed = v.Case.Verbs()
	return &q
}

// defaultUUID rejects a machine whose UUID is a vendor default, and assigns it a unique
// UUID for its next boot.
func (t *tx) defaultUUID(m *machine, uuid string, row api.SharedIdentity, sh *inventory.Shared, mac string, what said) (refused, err error) {
	own, ok := sh.Own(what.facts.Serial, mac)
	if i := m.boot(mac); i >= 0 && m.boots[i].stored != lifecycle.Unseen && m.boots[i].AssignedUUID != "" {
		own, ok = m.boots[i].AssignedUUID, true
	} else if i >= 0 && ok && m.boots[i].stored != lifecycle.Unseen {
		if err := t.give(m.boots[i], own, "its UUID "+uuid+" is shared by many boards"); err != nil {
			return nil, err
		}
	}
	vendor := row.Vendor
	if vendor == "" {
		vendor = "marked by an operator"
	}
	if !ok {
		return api.Problemf(api.CodeConflict, "UUID %s is a default that many boards share (%s), and neither the machine's serial number nor its MAC address is unique; assign a UUID with muster boot set %s --uuid UUID, and restart the machine", uuid, vendor, mac), nil
	}
	return api.Problemf(api.CodeConflict, "UUID %s is a default that many boards share (%s); restart the machine so that it uses its assigned UUID %s", uuid, vendor, own), nil
}

// give records the UUID that the machine behind a NIC must use.
func (t *tx) give(r *record, own, why string) error {
	r.AssignedUUID, r.AwaitsUUID = own, false
	seq, err := t.record("assign_uuid", recordSubject(r.MAC), detail{"own_uuid": own, "why": why})
	if err != nil {
		return err
	}
	return t.putRecord(r, seq)
}

// spell handles a machine that announced its UUID in the opposite byte order, by
// assigning it the registered form for its next boot.
func (t *tx) spell(m *machine, a api.Announcement) error {
	i := m.boot(a.MAC)
	if said, err := api.ParseUUID(a.ServerUUID); err != nil || said == m.uuid || i < 0 || m.boots[i].stored == lifecycle.Unseen || m.boots[i].AssignedUUID != "" {
		return nil
	}
	return t.give(m.boots[i], m.uuid, "it announced its UUID in the opposite byte order")
}

// hear stores the announcement of a machine that awaits setup. It reports whether a
// disk survey is needed: a survey is valid only for the bus session that it was made
// on.
func (t *tx) hear(m *machine, next lifecycle.State, a api.Announcement, what said) (survey bool, err error) {
	r := m.reg
	isNew := m.had == lifecycle.NoRegistration
	moved := isNew || r.session != a.Session || r.publicKey != a.PublicKey
	r.take(what)
	if isNew {
		r.EnrollmentMethod = api.EnrollByNetboot
	}
	r.LastSeen, r.bootMAC, r.publicKey = t.now, a.MAC, a.PublicKey
	r.attach(a)
	if moved || r.surveySession != a.Session { // it may have reconnected during a setup that then failed
		r.SurveyedAt, r.surveySession = nil, ""
	}
	seq := r.seq
	if moved {
		if seq, err = t.record(string(lifecycle.Announce), subject(m.uuid), detail{
			"from": m.had, "mac": a.MAC, "address": a.Source, "booter": a.Booter, "serial": r.Serial, "product": r.Product}); err != nil {
			return false, err
		}
		r.link.seq = seq
	}
	if err := t.save(m, next, seq); err != nil {
		return false, err
	}
	if err := t.spell(m, a); err != nil {
		return false, err
	}
	return r.SurveyedAt == nil, t.keepSysinfo(m, what)
}

// rebind records the new bus session of a machine that reconnected during its setup.
func (t *tx) rebind(m *machine, a api.Announcement) error {
	m.reg.LastSeen = t.now
	m.reg.attach(a)
	seq, err := t.record("reconnected", subject(m.uuid), detail{"mac": a.MAC, "address": a.Source, "booter": a.Booter})
	if err != nil {
		return err
	}
	m.reg.seq, m.reg.link.seq = seq, seq
	if err := t.putRegistration(m.reg, m.had); err != nil {
		return err
	}
	return t.tellSetup(m, "the machine reconnected to the boot bus at booter "+a.Booter)
}

func (t *tx) noteConflict(m *machine, c api.Conflict) error {
	if m.had == lifecycle.NoRegistration {
		return nil
	}
	r := m.reg
	same := func(o api.Conflict) bool { return o.MAC == c.MAC && o.Source == c.Source && o.Serial == c.Serial }
	if i := slices.IndexFunc(r.Conflicts, same); i >= 0 && c.At.Sub(r.Conflicts[i].At) < conflictAgain {
		return nil
	}
	r.Conflicts = slices.DeleteFunc(r.Conflicts, same)
	r.Conflicts = append(r.Conflicts, c)
	if n := len(r.Conflicts) - conflictsKept; n > 0 {
		r.Conflicts = r.Conflicts[n:]
	}
	seq, err := t.record("conflict", subject(m.uuid), detail{"mac": c.MAC, "serial": c.Serial, "address": c.Source, "reason": c.Reason})
	if err != nil {
		return err
	}
	r.seq = seq
	return t.putRegistration(r, m.had)
}

// Survey stores the result of a read-only inspection of a machine's disks.
func (s *Store) Survey(ctx context.Context, now time.Time, by api.Caller, serverUUID string, v api.Survey) error {
	return s.write(ctx, "saving a disk survey", now, by, func(t *tx) error {
		m, err := t.load(serverUUID)
		if err != nil {
			return err
		}
		if m.had == lifecycle.NoRegistration {
			return unknownMachine(serverUUID)
		}
		next, _, err := m.raise(lifecycle.Survey, lifecycle.Facts{Session: v.Session != "" && v.Session == m.reg.session})
		if err != nil {
			return err
		}
		m.reg.Disks, m.reg.SurveyedAt, m.reg.surveySession, m.reg.LastSeen = v.Disks, &t.now, v.Session, t.now
		var names []string
		for _, d := range v.Disks {
			names = append(names, d.Path+" "+d.Describe())
		}
		seq, err := t.record(string(lifecycle.Survey), subject(m.uuid), detail{"disks": names})
		if err != nil {
			return err
		}
		if err := t.save(m, next, seq); err != nil {
			return err
		}
		return t.surveyed(m, v.Disks)
	})
}

// SessionChanged records that a machine's bus session ended, or that another connection
// took or tried to take the machine's name.
func (s *Store) SessionChanged(ctx context.Context, now time.Time, by api.Caller, serverUUID string, c api.SessionChange) error {
	if err := checkLines("session", c.Session, "lost", c.Lost, "mac", c.MAC, "source", c.Source, "public_key", c.PublicKey, "reason", c.Reason); err != nil {
		return err
	}
	return s.write(ctx, "recording a bus session change", now, by, func(t *tx) error {
		m, err := t.load(serverUUID)
		if err != nil || m.had == lifecycle.NoRegistration {
			return err
		}
		if c.Session != "" || c.Lost == "" {
			gone := ""
			if m.reg.session == "" {
				gone = m.reg.link.over
			}
			if err := t.newcomer(m, c, gone); err != nil {
				return err
			}
		}
		if c.Lost == "" || c.Lost != m.reg.session {
			return nil
		}
		// An approval requires a connected machine.
		return t.lost(m, c.Reason, detail{"mac": c.MAC, "address": c.Source, "booter": m.reg.link.booter})
	})
}
