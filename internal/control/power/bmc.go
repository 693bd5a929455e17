package power

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/bmc"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
)

// Audit actions of a confirmation.
const (
	actionConfirmBMC        = "confirm_bmc"
	actionAcceptBMCIdentity = "accept_bmc_identity"
)

// A BMCIdentity is what a BMC must report to prove that it belongs to a machine.
type BMCIdentity struct{ UUID, Serial string }

func (p powerTarget) bmcIdentity() (id BMCIdentity, err error) {
	if err := p.checkFleetOwned("confirm a BMC for"); err != nil {
		return id, err
	}
	if m := p.registered; m != nil {
		if slices.ContainsFunc(m.BootRecords, func(r *store.BootRecord) bool { return r.AssignedUUID == m.UUID }) {
			return BMCIdentity{Serial: m.Registration.Serial}, nil // its BMC knows only the firmware's UUID
		}
		return BMCIdentity{m.UUID, m.Registration.Serial}, nil
	}
	if p.expected.Serial == "" {
		return id, api.Problemf(api.CodeConflict, "cannot confirm a BMC for machine %s: without a serial number, muster cannot check that the BMC is its own; import the serial number, or wait until the machine has booted", p.name)
	}
	return BMCIdentity{Serial: p.expected.Serial}, nil
}

// BMCIdentity returns the identity that a machine's BMC must prove, or a conflict if the
// machine cannot have one.
func (s *Service) BMCIdentity(ctx context.Context, machine string) (id BMCIdentity, err error) {
	err = s.Snapshot(ctx, "reading a machine's identity", func(r *db.ReadTx) error {
		p, err := findPowerTarget(r, machine)
		if err == nil {
			id, err = p.bmcIdentity()
		}
		return err
	})
	return id, err
}

// A VerifiedBMC is a BMC that has accepted the credentials and proved an identity.
type VerifiedBMC struct {
	api.ConfirmBMCRequest
	Identity BMCIdentity
	bmc.Dialect
	// ReportedUUID and ReportedSerial are what the BMC reported, unless that is nothing or a placeholder.
	ReportedUUID, ReportedSerial string
	ClockSkew                    time.Duration
	PowerObservation

	account []string // see accountNames
}

// bmcOwner returns the name to which the vault binds a BMC's sealed credentials.
func bmcOwner(id string) string { return "bmc " + id }

// SaveVerifiedBMC stores a machine's BMC in place of any other. A pending operation is dropped,
// because it was meant for the old one.
func (s *Service) SaveVerifiedBMC(ctx context.Context, now time.Time, by api.Caller, machine string, v VerifiedBMC) (out api.MachinePower, err error) {
	id, err := s.NewUUID(now.UnixMilli())
	if err != nil {
		return out, err
	}
	err = s.Write(ctx, "confirming a BMC", now, by, func(t *store.Tx) error {
		p, err := findPowerTarget(t, machine)
		if err != nil {
			return err
		}
		if identity, err := p.bmcIdentity(); err != nil {
			return err
		} else if identity != v.Identity {
			return api.Problemf(api.CodeConflict, "cannot confirm the BMC of machine %s: the machine's identity changed meanwhile; try again", p.name)
		}
		b := &store.BMC{ID: id, State: v.State, ObservedAt: v.At, DueAt: t.Now.Add(powerPollInterval), LeasedUntil: t.Now, BMC: api.BMC{
			Protocol: v.Protocol, Address: v.Address, Username: v.Username, Fingerprint: v.Fingerprint, CipherSuite: v.CipherSuite, AllowCipherSuite3: v.AllowCipherSuite3,
			SystemPath: v.SystemPath, Sessions: v.Sessions, AcceptedIdentity: v.AcceptIdentity,
			UUID: v.Identity.UUID, Serial: v.Identity.Serial, ConfirmedAt: t.Now, ConfirmedBy: by.String()}}
		if v.AcceptIdentity != "" {
			if err := p.acceptIdentity(t, v); err != nil {
				return err
			}
		}
		if v.ClockSkew.Abs() >= api.MinBMCClockSkew {
			b.ClockSkewSeconds = int64(v.ClockSkew / time.Second)
		}
		if p.registered == nil {
			// Anyone can read a serial number from the chassis, so the machine that later claims this
			// BMC must also have the UUID that the BMC reported.
			b.ExpectedID, b.UUID = p.id, v.ReportedUUID
		} else {
			b.ServerUUID = p.id
			// Otherwise the machine could escape fencing by registering in another way.
			if _, err := t.Exec(PutOwnershipQuery, p.id, string(api.FleetOwned)); err != nil {
				return err
			}
		}
		var logCursor string // is kept, so that events that were acknowledged do not return
		if old := p.bmc; old != nil {
			if old.Operation.IsPending() && old.LeasedUntil.After(t.Now) && old.Operation.Action.PowersOn() {
				return api.Problemf(api.CodeConflict, "cannot replace the BMC of machine %s while it powers the machine on; try again when muster machine power status shows the result", p.name)
			}
			if !isSameSystem(old.BMC, b.BMC) {
				// A restore repeats a removal. Otherwise it would bring back a binding to the wrong server.
				err = t.RemoveBMC(old, "an operator confirmed another one")
			} else if _, err = t.Get(logCursorQuery, []any{old.ID}, &logCursor); err == nil {
				err = t.DeleteBMC(old)
			}
			if err != nil {
				return err
			}
			b.ExpectedID = old.ExpectedID
		}
		if b.Sealed, err = t.SealJSON(v.ConfirmBMCRequest, bmcOwner(id)); err != nil {
			return err
		}
		if _, err := t.Audit(actionConfirmBMC, store.PowerSubject(b.MachineID()), db.Detail{"bmc": b.BMC}); err != nil {
			return err
		}
		if err := t.PutBMC(b); err != nil {
			return err
		}
		if err := clearRefusals(t, v.account); err != nil {
			return err
		}
		if _, err := t.Exec(saveCheckQuery, b.ID, logCursor, 0); err != nil {
			return err
		}
		out, err = findMachinePower(t, now, p.id)
		return err
	})
	return out, err
}

// isSameSystem reports whether two confirmations for one machine are known to be of the same hardware. An accepted
// identity need not be unique, so its address counts too.
func isSameSystem(a, b api.BMC) bool {
	return strings.EqualFold(a.Serial, b.Serial) && a.AcceptedIdentity == b.AcceptedIdentity &&
		(a.AcceptedIdentity == "" || a.Address == b.Address)
}

// acceptIdentity audits that an admin vouches for a BMC. It refuses one that is evidently another machine's.
func (p powerTarget) acceptIdentity(t *store.Tx, v VerifiedBMC) error {
	owner, err := p.findOtherOwner(t, v)
	if err != nil {
		return err
	} else if owner != "" {
		return api.Problemf(api.CodeConflict, "cannot accept identity %s for machine %s: that BMC is machine %s's; "+
			"check the address, or remove that machine or its BMC first", v.AcceptIdentity, p.name, owner)
	}
	_, err = t.Audit(actionAcceptBMCIdentity, store.PowerSubject(p.id), db.Detail{
		"address": v.Address, "identity": v.AcceptIdentity,
		"machine_uuid": v.Identity.UUID, "machine_serial": v.Identity.Serial,
	})
	return err
}

// findOtherOwner returns the ID of another machine that has v's system as its BMC, or the UUID or serial
// number that v reported. The nodes of one board may share their serial number.
func (p powerTarget) findOtherOwner(from db.Querier, v VerifiedBMC) (string, error) {
	all, err := store.FindBMCs(from, store.AllBMCsQuery)
	if err != nil {
		return "", err
	}
	for _, b := range all {
		isOwn := b.MachineID() == p.id || p.expected != nil && b.ExpectedID == p.expected.ID
		sameSystem := b.Address == v.Address && b.SystemPath == v.SystemPath
		if !isOwn && (sameSystem || v.ReportedUUID != "" && api.SameUUID(b.UUID, v.ReportedUUID)) {
			return b.MachineID(), nil
		}
	}
	var claimants []string
	if v.ReportedSerial != "" && !strings.EqualFold(v.ReportedSerial, v.Identity.Serial) {
		evidence := []any{"serial", strings.ToLower(v.ReportedSerial)}
		if claimants, err = db.Select[string](from, store.EvidenceHoldersQuery, evidence...); err != nil {
			return "", err
		}
	}
	if v.ReportedUUID != "" {
		claimants = append(claimants, v.ReportedUUID, api.SwapUUID(v.ReportedUUID))
	}
	for _, uuid := range claimants {
		if m, err := store.FindMachine(from, uuid); err != nil {
			return "", err
		} else if m.UUID != p.id && m.StoredState != lifecycle.NoRegistration { // it is found in either byte order
			return m.UUID, nil
		}
	}
	return "", nil
}

// RemoveBMC ends the power control of a machine.
func (op Operations) RemoveBMC(ctx context.Context, machine string) error {
	return op.Write(ctx, "removing a BMC", op.Now(), op.by, func(t *store.Tx) error {
		p, err := findPowerTarget(t, machine)
		if err != nil {
			return err
		}
		return t.RemoveBMC(p.bmc, "an operator removed it")
	})
}

// bmcCredentials decrypts a BMC's password, together with the only address and certificate
// that it may be sent to.
func (s *Service) bmcCredentials(b *store.BMC) (r api.ConfirmBMCRequest, err error) {
	plain, err := s.Vault.Open(b.Sealed, bmcOwner(b.ID))
	if err != nil || json.Unmarshal(plain, &r) != nil {
		return r, fmt.Errorf("cannot decrypt the BMC's password with this master key; run muster machine bmc confirm %s again", b.MachineID())
	}
	return r, nil
}

// These are shorter than the client's timeouts, so that the caller learns the cause.
const (
	probeBMCTimeout   = 25 * time.Second
	confirmBMCTimeout = api.LongTimeout - time.Minute
)

func (s *Service) ProbeBMC(ctx context.Context, r api.ProbeBMCRequest) (api.BMCCertificate, error) {
	ctx, cancel := context.WithTimeout(ctx, probeBMCTimeout)
	defer cancel()
	address, err := s.resolveBMC(ctx, r.Address)
	if err != nil {
		return api.BMCCertificate{}, bmcProblem(err)
	}
	certificate, err := bmc.Probe(ctx, address)
	if err != nil {
		return api.BMCCertificate{}, bmcProblem(err)
	}
	return api.BMCCertificate{Fingerprint: certificate.Fingerprint, Subject: certificate.Subject, NotAfter: certificate.NotAfter.UTC()}, nil
}

// normalizeBMC validates r, and gives its fingerprint the canonical form.
func normalizeBMC(r *api.ConfirmBMCRequest) error {
	fingerprint, notFingerprint := api.ParseFingerprint(r.Fingerprint)
	isLine := func(s string) bool { return s != "" && len(s) <= 256 && api.Printable(s) }
	switch redfish := r.Protocol == api.BMCRedfish; {
	case !redfish && r.Protocol != api.BMCIPMI:
		return api.Invalid("protocol", "must be redfish or ipmi")
	case !isLine(r.Username):
		return api.Invalid("username", "must be one line of 1 to 256 bytes")
	case !isLine(r.Password):
		return api.Invalid("password", "must be one line of 1 to 256 bytes")
	case r.AcceptIdentity != "" && (len(r.AcceptIdentity) > 1024 || !api.Printable(r.AcceptIdentity)):
		return api.Invalid("accept_identity", "must be one of the values that the BMC's refusal lists")
	case redfish && notFingerprint != nil:
		return api.Invalid("fingerprint", "must be the SHA-256 of the BMC's certificate, as 64 hexadecimal digits")
	case !redfish && r.Fingerprint != "":
		return api.Invalid("fingerprint", "applies only to redfish; IPMI has no certificate")
	}
	r.Fingerprint = fingerprint
	return nil
}

func (op Operations) ConfirmBMC(ctx context.Context, machine string, r api.ConfirmBMCRequest) (out api.MachinePower, err error) {
	if err := normalizeBMC(&r); err != nil {
		return out, err
	}
	v := VerifiedBMC{ConfirmBMCRequest: r}
	if v.Identity, err = op.BMCIdentity(ctx, machine); err != nil {
		return out, err
	}
	if api.IsDryRun(ctx) { // it never sends the password
		if _, err := op.resolveBMC(ctx, r.Address); err != nil {
			return out, bmcProblem(err)
		}
		return out, api.ErrDryRun
	}
	old, err := db.Load(ctx, op.Snapshot, "reading a machine's BMC", func(from *db.ReadTx) (powerTarget, error) { return findPowerTarget(from, machine) })
	if err != nil {
		return out, err
	}
	if old.bmc != nil && old.bmc.Address == r.Address {
		v.Sessions = old.bmc.Sessions // finding that out again would take an attempt
	}
	for {
		if err := op.verifyBMC(ctx, &v); err != nil {
			return out, bmcProblem(err)
		}
		if out, err = op.SaveVerifiedBMC(ctx, op.Now(), op.by, machine, v); !api.IsCode(err, api.CodeConflict) {
			return out, err
		}
		// An imported machine that boots meanwhile gains a UUID, which the BMC must then prove too.
		current, readErr := op.BMCIdentity(ctx, machine)
		if readErr != nil || v.Identity.UUID != "" || current.UUID == "" {
			return out, err
		}
		v.Identity = current
	}
}

// verifyBMC logs in to a BMC that is not stored yet, and completes v.
func (s *Service) verifyBMC(ctx context.Context, v *VerifiedBMC) error {
	ctx, cancel := context.WithTimeout(ctx, confirmBMCTimeout)
	defer cancel()
	logins := new(loginRecord)
	controller, err := s.dialBMC(ctx, v.ConfirmBMCRequest, bmc.Identity(v.Identity), logins, bmc.Endpoint{Dialect: bmc.Dialect{Sessions: v.Sessions}})
	if errors.Is(err, bmc.ErrCredentials) && logins.sent {
		return fmt.Errorf("%w (%s)", err, logins.describeAttemptsLeft())
	}
	if err != nil {
		return err
	}
	defer controller.Close()
	v.account = logins.account
	info := controller.Info()
	v.Dialect, v.ReportedUUID, v.ReportedSerial = info.Dialect, info.UniqueUUID(), inventory.RealSerial(info.Serial)
	if clock := controller.Clock(ctx); !clock.IsZero() {
		v.ClockSkew = clock.Sub(s.Now())
	}
	v.PowerObservation, err = s.observePower(ctx, controller)
	return err
}
