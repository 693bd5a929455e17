package registration

import (
	"cmp"
	"context"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/core"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/disklayout"
	"muster.internal/internal/domain/installcheck"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/domain/work"
	"muster.internal/internal/proto/setup"
)

// Session identifies one boot bus session of a machine.
type Session struct {
	ID        string // empty if the machine is not connected
	PublicKey string
}

// SetupInputs is a consistent snapshot of the inputs for planning one machine's setup.
type SetupInputs struct {
	Registration api.Registration
	Session      Session       // the boot bus session that an approval would be bound to
	MAC          string        // the NIC of that session
	Image        *api.ImageRef // the image that an approval would pin
	// ZFS is the implementation that the machine announced, or nil.
	ZFS *api.ZFSImplementation
	// SecureBoot is the state that the machine announced.
	SecureBoot api.SecureBootState
	// InstallArch and Firmware are as the machine announced them; see inventory.Facts.
	InstallArch, Firmware string
	// Drivers is what the machine announced about its NICs and their drivers, and those of its disks.
	Drivers inventory.Revisions
	Policy  api.BootPolicy
	// BootRecord is that of MAC, if the machine has the address that it reserves.
	BootRecord *api.BootRecord
	// Site describes the boot network; see findSite.
	Site installcheck.Site
	// LocalBoot is set if the machine announced that it could boot from its disks.
	LocalBoot bool
	// Expected is the imported row for this machine, or nil.
	Expected *api.ExpectedMachine
	// Kept and Note are what operators have recorded about the machine.
	Kept api.Kept
	Note string
	// Reserved lists the surveyed disks that belong to other nodes.
	Reserved []api.UnusedDisk
	// Warnings describe identity anomalies and outdated firmware.
	Warnings []string
	Hold     string // see api.SetupPlan
	// MissingDrivers describes the controllers whose disks or ports the image cannot see.
	MissingDrivers []string
}

// SetupInputs returns the inputs for planning a setup. If the machine's state does not
// allow an approval, it returns the lifecycle error.
func (s *Service) SetupInputs(ctx context.Context, serverUUID string) (SetupInputs, error) {
	var g SetupInputs
	var sysinfo string
	err := s.Snapshot(ctx, "reading setup inputs", func(r *db.ReadTx) error {
		m, err := store.FindMachine(r, serverUUID)
		if err != nil {
			return err
		}
		if m.StoredState == lifecycle.NoRegistration {
			return store.RegistrationNotFound(serverUUID)
		}
		// Check only the state. The other preconditions are checked at approval.
		if _, _, err := m.Transition(lifecycle.ApproveSetup, lifecycle.Facts{
			SessionAlive: true, Surveyed: true, Layout: true, PlanSeen: true, Confirmed: true}); err != nil {
			return err
		}
		policy, err := store.FindBootPolicy(r)
		if err != nil {
			return err
		}
		g = SetupInputs{Registration: m.Registration.Registration, Session: Session{m.Registration.SessionID, m.Registration.AnnouncedKey}, Image: policy.EnrollmentImage}
		g.MAC, g.Policy = m.Registration.AnnouncedMAC, policy
		g.Registration.DisconnectReason = m.Registration.UnreachableReason()
		for _, b := range m.BootRecords {
			if b.MAC == g.MAC && b.Address != "" && b.Address == m.Registration.SourceAddress {
				g.BootRecord = &b.BootRecord
			}
			if b.State == api.BootDecommissioned {
				g.Warnings = append(g.Warnings, fmt.Sprintf("NIC %[1]s is decommissioned and will not boot after the setup; if the machine boots from it, first run muster boot enable %[1]s", b.MAC))
			}
		}
		if g.Site, err = s.findSite(r, m); err != nil {
			return err
		}
		if g.Reserved, err = findReservedDisks(r, m); err != nil {
			return err
		}
		fitness, err := store.FindFitness(r, m.UUID)
		if err != nil {
			return err
		}
		g.Warnings = append(g.Warnings, fitness.SetupWarnings()...)
		g.Hold = fitness.Hold()
		if _, err := r.Get(store.SysinfoQuery, []any{m.UUID}, &sysinfo); err != nil {
			return err
		}
		return g.loadImportAndWarnings(r)
	})
	if err != nil {
		return g, err
	}
	if facts, err := inventory.Parse([]byte(sysinfo)); err == nil {
		g.ZFS, g.SecureBoot = facts.ZFS, inventory.HardwareOf(facts).BIOS.SecureBoot
		g.InstallArch, g.Firmware = facts.InstallArch, facts.Firmware
		g.LocalBoot, g.Drivers = facts.LocalBoot, *cmp.Or(facts.Revisions, new(inventory.Revisions))
	}
	return g, nil
}

// loadImportAndWarnings adds the machine's imported row, what was recorded about it, and its warnings.
func (g *SetupInputs) loadImportAndWarnings(r *db.ReadTx) error {
	uuid := g.Registration.ServerUUID
	xs, err := store.FindExpected(r, store.MatchedExpectedQuery, uuid)
	if err != nil {
		return err
	}
	if len(xs) > 0 {
		g.Expected = &xs[0]
	}
	n, err := store.FindHardware(r, store.HardwareByUUIDQuery, uuid)
	if err != nil {
		return err
	}
	if n != nil {
		g.Kept, g.Note = n.Kept, n.Note
	}
	if n != nil && n.Case == string(inventory.ImportDiffers) {
		g.Warnings = append(g.Warnings, fmt.Sprintf("the machine differs from its imported row: %s (muster machine show %s)", n.Reason, n.ID))
	}
	latest, err := store.FindLatestCollection(r, uuid)
	if err != nil {
		return err
	}
	h, err := latest.Hardware()
	if err != nil {
		return err
	}
	g.MissingDrivers = inventory.MissingDrivers(h.WithoutDriver)
	below, err := store.FirmwareWarnings(r, uuid)
	g.Warnings = append(g.Warnings, below...)
	return err
}

// OfferedLabels returns the labels of a plan whose request changes none.
func (g *SetupInputs) OfferedLabels() map[string]string {
	if g.Expected == nil {
		return g.Kept.Labels
	}
	return g.Kept.OfferedLabels(g.Expected.Labels)
}

// Approval is an operator's approval of a setup plan, computed and validated by the
// caller. The store binds it to the boot bus session that it was computed for.
type Approval struct {
	Plan           api.SetupPlan
	ReviewedDigest string  // digest of the plan that the operator saw
	Session        Session // boot bus session of the disk survey that the plan is based on
	SurveyedAt     time.Time
	LayoutValid    bool   // the layout can be built from the surveyed disks
	Confirmed      bool   // see isConfirmed
	Review         string // see api.SetupApproval
	Deadline       time.Time
	UserData       string       // see api.SetupRequest
	Addresses      []netip.Addr // the static ones of a cloud image
}

// SaveApproval approves a setup. It is the only transition into setting_up. It
// generates only IDs; secrets are generated when the booter fetches the credential
// bundle.
func (s *Service) SaveApproval(ctx context.Context, now time.Time, by api.Caller, serverUUID string, a Approval) (api.SetupGrant, error) {
	var grant api.SetupGrant
	err := s.Write(ctx, "approving a setup", now, by, func(t *store.Tx) error {
		m, err := loadRegistered(t, serverUUID)
		if err != nil {
			return err
		}
		grant, err = approveSetup(t, m, a)
		return err
	})
	return grant, err
}

func approveSetup(t *store.Tx, m *store.Machine, a Approval) (grant api.SetupGrant, err error) {
	policy, err := store.FindBootPolicy(t)
	if err != nil {
		return grant, err
	}
	r, image := m.Registration, policy.EnrollmentImage
	if a.Plan.Install != nil {
		if image, err = store.ResolveImage(t, "image", a.Plan.Image); err != nil { // it may have been removed since
			return grant, err
		}
	}
	next, _, err := m.Transition(lifecycle.ApproveSetup, lifecycle.Facts{
		SessionAlive:    r.SessionID != "" && r.SessionID == a.Session.ID && r.AnnouncedKey == a.Session.PublicKey,
		Surveyed:        r.SurveyedAt != nil && r.SurveySession == r.SessionID,
		Layout:          a.LayoutValid,
		PlanSeen:        a.ReviewedDigest == a.Plan.Digest && r.SurveyedAt != nil && r.SurveyedAt.Equal(a.SurveyedAt) && store.ImageRefOrZero(a.Plan.Image) == store.ImageRefOrZero(image),
		Confirmed:       a.Confirmed,
		EnrollmentImage: image != nil,
	})
	if err != nil {
		return grant, explainUnreachable(m, err)
	}
	if err := store.CheckWork(t, m, work.Setup, "approve the setup of machine "+m.UUID); err != nil {
		return grant, err
	}
	if err := t.BeginWork(m, work.Setup, "the machine's setup was approved"); err != nil { // its session is waiting
		return grant, err
	}
	if err := assignHostname(t, r, a.Plan.Hostname); err != nil {
		return grant, err
	}
	if r.BoundKeyID, err = t.Store.NewID(); err != nil {
		return grant, err
	}
	if r.OperationID, err = t.Store.NewUUID(t.Now.UnixMilli()); err != nil {
		return grant, err
	}
	r.SetupAttempt++
	r.SetupDeadline, r.SetupSession, r.SetupKey = &a.Deadline, r.SessionID, r.AnnouncedKey
	r.AssignedImage, r.DiskLayout, r.LastSetupError = image, &a.Plan, ""
	if m.Disks, err = store.FindDisks(t, m.Node.ID, r.DiskLayout); err != nil {
		return grant, err
	}
	next.Disks = m.State().Disks
	var disks []string
	for _, d := range slices.Concat(a.Plan.Members(), disklayout.ClearedDisks(a.Plan)) {
		disks = append(disks, d.Path+" "+d.Describe())
	}
	detail := db.Detail{
		"operation_id": r.OperationID, "setup_attempt": r.SetupAttempt, "setup_deadline": a.Deadline, "plan": a.Plan.Digest,
		"pool": a.Plan.Pool, "layout": a.Plan.Layout, "disks": disks, "assigned_pi": r.AssignedImage, "api_key": r.BoundKeyID,
		"address": r.SourceAddress, "booter": r.Booter, "rebuild": a.Plan.Rebuild, "hostname": a.Plan.Hostname}
	if a.Review != "" {
		detail["review"] = a.Review
	}
	if len(a.Plan.Labels) > 0 {
		detail["labels"] = a.Plan.Labels
	}
	seq, err := t.Audit(string(lifecycle.ApproveSetup), store.RegistrationSubject(m.UUID), detail)
	if err != nil {
		return grant, err
	}
	if err := t.SaveMachine(m, next, seq); err != nil {
		return grant, err
	}
	if err := saveInstall(t, m, a); err != nil {
		return grant, err
	}
	return api.SetupGrant{Registration: r.Registration, OperationID: r.OperationID, Attempt: r.SetupAttempt, Deadline: a.Deadline}, nil
}

// ApproveSetup passes the plan that the operator reviewed and the current plan to the
// lifecycle rules, which decide inside the transaction.
func (op Operations) ApproveSetup(ctx context.Context, serverUUID string, a api.SetupApproval) (api.SetupGrant, error) {
	uuid, err := core.ParseMachineUUID(serverUUID)
	if err != nil {
		return api.SetupGrant{}, err
	}
	p, err := op.prepareSetup(ctx, uuid, a.SetupRequest)
	if err != nil {
		return api.SetupGrant{}, err
	}
	if hold := p.plan.Hold; hold != "" && strings.TrimSpace(a.Confirm) == "" {
		return api.SetupGrant{}, api.Problemf(api.CodeConflict, "cannot approve the setup of machine %s: %s", uuid, hold)
	}
	if p.Session.ID != "" && p.Session.PublicKey == "" {
		if err := op.checkUnsealed(ctx, p.SetupInputs, p.image); err != nil {
			return api.SetupGrant{}, err
		}
		if _, err := (setup.Order{Plan: p.plan}).SmartOSEnv(setup.Bundle{}); err != nil {
			return api.SetupGrant{}, api.Problemf(api.CodeConflict, "cannot approve the setup of machine %s: %v", uuid, err)
		}
	}
	now := op.Now()
	if err := checkSendable(p.plan, now); err != nil {
		return api.SetupGrant{}, err
	}
	return op.SaveApproval(ctx, now, op.by, uuid, Approval{
		Plan:           p.plan,
		ReviewedDigest: a.Plan,
		Session:        p.Session,
		SurveyedAt:     *p.Registration.SurveyedAt,
		LayoutValid:    true,
		Confirmed:      isConfirmed(p.plan, a),
		Review:         a.Review,
		Deadline:       now.Add(api.SetupDeadline),
		UserData:       a.UserData,
		Addresses:      p.addresses,
	})
}

// checkSendable rejects a plan that is too large to send to the machine, before any
// credentials are created.
func checkSendable(plan api.SetupPlan, now time.Time) error {
	_, err := setup.Order{ServerUUID: plan.ServerUUID, Attempt: 1, Time: now, Hostname: plan.Hostname, Plan: plan, Bundle: make([]byte, 8<<10)}.Env()
	if err != nil {
		return api.Invalid("exclude", "%v", err)
	}
	return nil
}

// isConfirmed reports whether the operator gave the machine's serial number, or its UUID if it has
// none. A machine without data may be confirmed by a review instead.
func isConfirmed(p api.SetupPlan, a api.SetupApproval) bool {
	switch typed := strings.TrimSpace(a.Confirm); {
	case typed == "":
		return a.Review != "" && len(disklayout.DisksWithData(p)) == 0
	case p.Serial != "":
		return typed == p.Serial
	default:
		return strings.EqualFold(typed, p.ServerUUID)
	}
}

// findReservedDisks returns the surveyed disks of a machine that its setup must not use,
// because they belong to another node.
func findReservedDisks(r *db.ReadTx, m *store.Machine) (reserved []api.UnusedDisk, err error) {
	fleet, err := store.FindDisksInService(r, m.Registration.Disks...)
	for _, d := range m.Registration.Disks {
		k, found := fleet.Elsewhere(d, m.Node.ID)
		if !found || slices.ContainsFunc(d.Contents, func(c api.Content) bool { return c.Stamp == m.UUID }) {
			continue
		}
		// A node that is down reports no disk as missing, so the contents decide. Virtual
		// machines may have equal serial numbers on different disks.
		if k.MissingSince != nil || k.Member && (disklayout.HoldsPool(d) || disklayout.HoldsSeed(d)) || !k.Member && len(d.Contents) > 0 {
			reserved = append(reserved, api.UnusedDisk{Disk: d, Reason: store.DescribeMisplaced(k)})
		}
	}
	return reserved, err
}
