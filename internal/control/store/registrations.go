package store

import (
	"context"
	"encoding/json"
	"fmt"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
)

// Registrations returns registrations sorted by server UUID, without sysinfo.
func (s *Store) Registrations(ctx context.Context, f api.RegistrationFilter) ([]api.Registration, error) {
	if f.State != "" {
		if err := api.OneOf("state", f.State, api.RegistrationStates); err != nil {
			return nil, err
		}
	}
	rs := []api.Registration{}
	err := s.read(ctx, "listing registrations", func(r *reading) error {
		rs = rs[:0]
		expunged, err := tombstones(r)
		if err != nil {
			return err
		}
		live, err := liveNodes(r)
		if err != nil {
			return err
		}
		q, args := listRegistrations, []any{f.After, limit(f.Limit)}
		if f.State != "" {
			q, args = listRegistrationsIn, []any{string(f.State), f.After, limit(f.Limit)}
		}
		return r.each(q, args, func(scan func(...any) error) error {
			reg, err := scanRegistration(scan)
			if err == nil {
				p := s.public(reg)
				p.Tombstone = expunged[p.ServerUUID]
				p.EnrollmentOutcome = listedAs(reg, live[p.ServerUUID], p.Tombstone)
				rs = append(rs, p)
			}
			return err
		})
	})
	return rs, err
}

// Registration returns one registration, including its sysinfo.
func (s *Store) Registration(ctx context.Context, serverUUID string) (api.Registration, error) {
	var found api.Registration
	err := s.snapshot(ctx, "reading a registration", func(r *reading) error {
		m, err := findMachine(r, serverUUID)
		if err != nil {
			return err
		}
		if m.had == lifecycle.NoRegistration {
			return unknownMachine(serverUUID)
		}
		found = s.public(m.reg)
		if m.out() {
			as := m.comesAs(false)
			found.EnrollmentOutcome = &as
		}
		if x := m.tomb; x != nil {
			found.Tombstone = &x.Expunged
			if x.Booters, err = s.confirmations(r, x.Seq); err != nil {
				return err
			}
		}
		if found.RootPassword, err = findRootPassword(r, m.uuid); err != nil {
			return err
		}
		var document string
		if ok, err := r.get(getSysinfo, []any{m.uuid}, &document); err != nil || !ok {
			return err
		}
		found.Sysinfo = json.RawMessage(document)
		return nil
	})
	return found, err
}

func unknownMachine(uuid string) error {
	return api.Problemf(api.CodeNotFound, "no machine with UUID %s is registered", uuid)
}

// operatorEvents maps the operator events that take no parameters to the reason shown
// afterwards.
var operatorEvents = map[api.Event]string{
	lifecycle.Disable:      "",
	lifecycle.FactoryReset: "",
	lifecycle.Readmit:      "",
	lifecycle.CancelSetup:  "the setup was canceled by an operator",
}

// RaiseRegistration applies an operator event that takes no parameters to a
// registration.
func (s *Store) RaiseRegistration(ctx context.Context, now time.Time, by api.Caller, serverUUID string, e api.Event) (api.Registration, error) {
	reason, known := operatorEvents[e]
	if !known {
		return api.Registration{}, api.Problemf(api.CodeNotFound, "a registration has no parameterless event %s", e)
	}
	var found api.Registration
	err := s.write(ctx, string(e), now, by, func(t *tx) error {
		m, err := t.load(serverUUID)
		if err != nil {
			return err
		}
		if e == lifecycle.Readmit && m.tomb != nil { // a tombstone outlives the registration
			err = t.readmit(m)
			found = m.reg.Registration
			return err
		}
		if m.had == lifecycle.NoRegistration {
			return unknownMachine(serverUUID)
		}
		switch e {
		case lifecycle.FactoryReset:
			err = t.reset(m)
		case lifecycle.Readmit:
			err = api.Problemf(api.CodeConflict, "cannot readmit machine %s: it is not expunged", m.uuid)
			err.(*api.Problem).State = string(m.had)
		default:
			err = t.end(m, e, lifecycle.Facts{}, reason)
		}
		if err != nil {
			return err
		}
		found = m.reg.Registration
		return nil
	})
	return found, err
}

// end applies an event that ends a machine's setup or revokes its key. The reason is
// kept until the next approval. It is idempotent.
func (t *tx) end(m *machine, e api.Event, f lifecycle.Facts, reason string) error {
	next, changed, err := m.raise(e, f)
	if err != nil || !changed {
		return err
	}
	d := detail{"from": m.had, "to": next.Registration}
	if reason != "" {
		d["reason"] = reason
	}
	if m.had == api.SettingUp {
		d["setup_epoch"], d["operation_id"] = m.reg.SetupEpoch, m.reg.OperationID
		m.reg.LastSetupError = reason
		m.reg.setupSession, m.reg.setupKey, m.reg.proofHash = "", "", ""
		m.reg.DiskLayout, m.reg.OperationID = nil, ""
	}
	if m.reg.BoundKeyID != "" && next.Credential == lifecycle.NoCredential {
		d["revoked_key"] = m.reg.BoundKeyID
	}
	seq, err := t.record(string(e), subject(m.uuid), d)
	if err != nil {
		return err
	}
	return t.save(m, next, seq)
}

// DeleteRegistration deletes a machine's registration. It succeeds if there is none.
func (s *Store) DeleteRegistration(ctx context.Context, now time.Time, by api.Caller, serverUUID string) error {
	return s.write(ctx, "deleting a registration", now, by, func(t *tx) error {
		m, err := t.load(serverUUID)
		if err != nil {
			return err
		}
		h, err := findHoldings(t, m)
		if err != nil {
			return err
		}
		var f lifecycle.Facts
		h.facts(lifecycle.Delete, &f)
		next, changed, err := m.raise(lifecycle.Delete, f)
		if err != nil || !changed {
			return h.name(err)
		}
		if err := t.leave(m, api.PlacementRemoved); err != nil {
			return err
		}
		d := detail{"from": m.had, "hostname": m.reg.Hostname, "serial": m.reg.Serial}
		if m.node.ID != "" {
			d["node_id"] = m.node.ID
		}
		seq, err := t.record(string(lifecycle.Delete), subject(m.uuid), d)
		if err != nil {
			return err
		}
		if err := t.dropCredential(m.uuid); err != nil {
			return err
		}
		return t.save(m, next, seq)
	})
}

// reset performs a factory reset, returning a machine to awaiting setup. It erases no
// data itself.
func (t *tx) reset(m *machine) error {
	policy, err := findPolicy(t)
	if err != nil {
		return err
	}
	h, err := findHoldings(t, m)
	if err != nil {
		return err
	}
	f := lifecycle.Facts{}
	h.facts(lifecycle.FactoryReset, &f)
	// The enrollment image must be set and exist; otherwise the reset machine would
	// have nothing to boot.
	if policy.EnrollmentImage != nil {
		if f.EnrollmentImage, err = imageKnown(t, policy.EnrollmentImage.Digest); err != nil {
			return err
		}
	}
	next, changed, err := m.raise(lifecycle.FactoryReset, f)
	if err != nil || !changed {
		return h.name(err)
	}
	if err := t.leave(m, api.PlacementRemoved); err != nil {
		return err
	}
	r := m.reg
	d := detail{"from": m.had, "to": next.Registration, "assigned_pi": r.AssignedImage}
	if m.node.ID != "" {
		d["node_id"] = m.node.ID
	}
	if r.BoundKeyID != "" {
		d["revoked_key"] = r.BoundKeyID
	}
	// Keep the setup epoch, so that an epoch is never reused.
	r.DiskLayout, r.OperationID, r.LastSetupError, r.NodeID = nil, "", "", ""
	r.setupSession, r.setupKey, r.proofHash = "", "", ""
	r.session, r.publicKey, r.surveySession, r.SurveyedAt, r.RefreshedAt = "", "", "", nil, nil
	r.ConsolePort, r.ConsolePin, r.link = 0, "", link{}
	seq, err := t.record(string(lifecycle.FactoryReset), subject(m.uuid), d)
	if err != nil {
		return err
	}
	return t.save(m, next, seq)
}

// keepSysinfo stores a machine's redacted sysinfo and adds it to the inventory.
func (t *tx) keepSysinfo(m *machine, what said) error {
	if len(what.redacted) == 0 {
		return nil
	}
	if _, err := t.exec(setSysinfo, m.uuid, string(what.redacted)); err != nil {
		return err
	}
	return t.collect(m, api.SourceSysinfo, inventory.HardwareOf(what.facts))
}

// OwnKey is a ticket key together with the UUID that its machine uses.
type OwnKey struct {
	ServerUUID string
	Key        []byte
}

// TicketKey decrypts one of a machine's ticket keys (console, metadata or move) so that
// the caller can issue a ticket. The request is audited.
func (s *Store) TicketKey(ctx context.Context, now time.Time, by api.Caller, serverUUID string, kind api.TicketKind) (OwnKey, error) {
	k := OwnKey{ServerUUID: serverUUID}
	err := s.write(ctx, "issuing a ticket", now, by, func(t *tx) error {
		reg, err := registered(t, serverUUID)
		if err != nil {
			return err
		}
		if reg != nil {
			k.ServerUUID = reg.ServerUUID
		}
		var sealed []byte
		found, err := t.get(getTicket, []any{k.ServerUUID, string(kind)}, &sealed)
		if err != nil {
			return err
		}
		if !found {
			return api.Problemf(api.CodeConflict, "machine %s has no %s key: it was not set up by muster, or was taken out of service", serverUUID, kind)
		}
		if k.Key, err = s.vault.open(sealed, ticketOwner(k.ServerUUID, string(kind))); err != nil {
			return fmt.Errorf("ticket key of %s: %w (was the master key changed?)", k.ServerUUID, err)
		}
		_, err = t.record("issue_ticket", subject(k.ServerUUID), detail{"kind": kind})
		return err
	})
	return k, err
}

func ticketOwner(uuid, purpose string) string { return uuid + "/" + purpose }
