package store

import (
	"context"
	"fmt"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
)

// A Session is one bus session of a machine.
type Session struct {
	Session   string // empty: not connected
	PublicKey string
}

// A Ground is all that a setup of one machine is planned from, as of one moment.
type Ground struct {
	Registration api.Registration
	Session      Session       // that an approval would be bound to
	Image        *api.ImageRef // that it would pin
	// Expected is what was imported for this machine; nil: nothing.
	Expected *api.ExpectedMachine
	// Warnings are about what is odd of the machine, and its firmware.
	Warnings []string
}

// SetupGround reads what a setup would be planned from. A machine whose state
// allows no approval has none: the error is the rows' refusal.
func (s *Store) SetupGround(ctx context.Context, serverUUID string) (Ground, error) {
	var g Ground
	err := s.snapshot(ctx, "reading what a setup is planned from", func(r *reading) error {
		m, err := findMachine(r, serverUUID)
		if err != nil {
			return err
		}
		if m.had == lifecycle.NoRegistration {
			return unknownMachine(serverUUID)
		}
		// Only the state is asked about: all else is to be found out yet.
		if _, _, err := m.raise(lifecycle.ApproveSetup, lifecycle.Facts{
			SessionAlive: true, Surveyed: true, Layout: true, PlanSeen: true, Confirmed: true}); err != nil {
			return err
		}
		policy, err := findPolicy(r)
		if err != nil {
			return err
		}
		g = Ground{Registration: m.reg.Registration, Session: Session{m.reg.session, m.reg.publicKey}, Image: policy.EnrollmentImage}
		g.Registration.DisconnectReason = m.reg.away()
		for _, b := range m.boots {
			if b.State == api.BootDecommissioned {
				g.Warnings = append(g.Warnings, fmt.Sprintf("its network card %[1]s is decommissioned, and boots nothing after the setup: if it is the one to boot from, first muster boot reactivate %[1]s", b.MAC))
			}
		}
		return g.look(r)
	})
	return g, err
}

// look adds what was imported for the machine, and what is to be warned of.
func (g *Ground) look(r *reading) error {
	uuid := g.Registration.ServerUUID
	xs, err := findExpected(r, expectedMet, uuid)
	if err != nil {
		return err
	}
	if len(xs) > 0 {
		g.Expected = &xs[0]
	}
	n, err := findHardware(r, machineOf, uuid)
	if err != nil {
		return err
	}
	if n != nil && n.Case == string(inventory.ImportDiffers) {
		g.Warnings = append(g.Warnings, fmt.Sprintf("it is not what was imported: %s (muster machine show %s)", n.Reason, n.ID))
	}
	below, err := belowMinimum(r, uuid)
	g.Warnings = append(g.Warnings, below...)
	return err
}

// belowMinimum warns of a machine's firmware, as it was collected last.
func belowMinimum(from source, uuid string) ([]string, error) {
	minimums, err := findMinimums(from)
	if err != nil || len(minimums) == 0 {
		return nil, err
	}
	last, err := findNewest(from, uuid)
	if err != nil || last.number == 0 {
		return nil, err
	}
	h, err := last.hardware()
	return inventory.BelowMinimum(h, minimums), err
}

// An Approval is what an operator approved, computed and checked by the
// caller. The store binds it to the session that it was computed for.
type Approval struct {
	Plan     api.SetupPlan
	Seen     string  // the plan's digest as the operator saw it
	Session  Session // of the survey that the plan was made from
	Survey   time.Time
	Layout   bool // the layout can be built from the surveyed disks
	Confirm  bool // the operator repeated the serial number
	Deadline time.Time
}

// ApproveSetup is the only way into setting_up. It mints nothing but ids: the
// secrets are made when the bundle is taken.
func (s *Store) ApproveSetup(ctx context.Context, now time.Time, by api.Caller, serverUUID string, a Approval) (api.SetupGrant, error) {
	var grant api.SetupGrant
	err := s.write(ctx, "approving a setup", now, by, func(t *tx) error {
		m, err := t.load(serverUUID)
		if err != nil {
			return err
		}
		if m.had == lifecycle.NoRegistration {
			return unknownMachine(serverUUID)
		}
		grant, err = t.approveSetup(m, a)
		return err
	})
	return grant, err
}

func (t *tx) approveSetup(m *machine, a Approval) (grant api.SetupGrant, err error) {
	policy, err := findPolicy(t)
	if err != nil {
		return grant, err
	}
	if err := reservedTo(t, a.Plan.Hostname, m.uuid); err != nil {
		return grant, err
	}
	r := m.reg
	next, _, err := m.raise(lifecycle.ApproveSetup, lifecycle.Facts{
		SessionAlive:    r.session != "" && r.session == a.Session.Session && r.publicKey == a.Session.PublicKey,
		Surveyed:        r.SurveyedAt != nil && r.surveySession == r.session,
		Layout:          a.Layout,
		PlanSeen:        a.Seen == a.Plan.Digest && r.SurveyedAt != nil && r.SurveyedAt.Equal(a.Survey) && ref(a.Plan.Image) == ref(policy.EnrollmentImage),
		Confirmed:       a.Confirm,
		EnrollmentImage: policy.EnrollmentImage != nil,
	})
	if err != nil {
		return grant, m.stillAway(err)
	}
	if r.BoundKeyID, err = t.s.newID(); err != nil {
		return grant, err
	}
	if r.OperationID, err = t.s.newUUID(t.now.UnixMilli()); err != nil {
		return grant, err
	}
	r.SetupEpoch++
	r.SetupDeadline, r.setupSession, r.setupKey = &a.Deadline, r.session, r.publicKey
	r.AssignedImage, r.DiskLayout, r.LastSetupError = policy.EnrollmentImage, &a.Plan, ""
	if a.Plan.Hostname != "" {
		r.Hostname = a.Plan.Hostname
	}
	if m.disks, err = findDisks(t, m.node.ID, r.DiskLayout); err != nil {
		return grant, err
	}
	next.Disks = m.look().Disks
	var disks []string
	for _, d := range a.Plan.Members() {
		disks = append(disks, d.Path+" "+d.Describe())
	}
	seq, err := t.record(string(lifecycle.ApproveSetup), subject(m.uuid), detail{
		"operation_id": r.OperationID, "setup_epoch": r.SetupEpoch, "setup_deadline": a.Deadline, "plan": a.Plan.Digest,
		"pool": a.Plan.Pool, "layout": a.Plan.Layout, "disks": disks, "assigned_pi": r.AssignedImage, "api_key": r.BoundKeyID,
		"address": r.source, "rebuild": a.Plan.Rebuild})
	if err != nil {
		return grant, err
	}
	if err := t.save(m, next, seq); err != nil {
		return grant, err
	}
	return api.SetupGrant{Registration: r.Registration, OperationID: r.OperationID, Epoch: r.SetupEpoch, Deadline: a.Deadline}, nil
}
