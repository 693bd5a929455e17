package registration

import (
	"context"
	"encoding/json"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/core"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/hardware"
	"muster.internal/internal/control/netboot"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/control/quorums"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/domain/planner"
)

var (
	registrationByCodeQuery     = db.Define("registrations/by-code", `SELECT server_uuid, code_hash FROM registrations WHERE code_hash = $1`)
	registrationByUsedCodeQuery = db.Define("registrations/by-used-code", `
SELECT server_uuid, code_used FROM registrations WHERE code_used = $1 LIMIT 1`)
	registrationByPollQuery = db.Define("registrations/by-poll", `SELECT server_uuid, poll_hash FROM registrations WHERE poll_hash = $1`)
	setSysinfoQuery         = db.Define("sysinfos/set", `
INSERT INTO sysinfos (server_uuid, cpus, memory_mib, root_mib, illumos, document) VALUES ($1, $2, $3, $4, $5, $6)
ON CONFLICT (server_uuid) DO UPDATE SET cpus = excluded.cpus, memory_mib = excluded.memory_mib, root_mib = excluded.root_mib,
 illumos = excluded.illumos, document = excluded.document, refresh_digest = NULL, refresh_seq = NULL`)
	setRefreshDigestQuery = db.Define("sysinfos/set-refresh", `
UPDATE sysinfos SET refresh_digest = $2, refresh_seq = (SELECT seq FROM registrations WHERE server_uuid = $1) WHERE server_uuid = $1`)

	setTicketQuery = db.Define("tickets/add", `INSERT INTO ticket_keys (server_uuid, purpose, sealed) VALUES ($1, $2, $3)`)
)

// loadRegistered is like store.Tx.LoadMachine, but returns a problem if the machine is not registered.
func loadRegistered(t *store.Tx, uuid string) (*store.Machine, error) {
	m, err := t.LoadMachine(uuid)
	if err != nil {
		return nil, err
	}
	if m.StoredState == lifecycle.NoRegistration {
		return nil, store.RegistrationNotFound(uuid)
	}
	return m, nil
}

// Registration returns one registration, including its sysinfo.
func (s *Service) Registration(ctx context.Context, serverUUID string) (api.Registration, error) {
	uuid, err := core.ParseMachineUUID(serverUUID)
	if err != nil {
		return api.Registration{}, err
	}
	var found api.Registration
	err = s.Snapshot(ctx, "reading a registration", func(r *db.ReadTx) error {
		m, err := store.FindMachine(r, uuid)
		if err != nil {
			return err
		}
		if m.StoredState == lifecycle.NoRegistration {
			return store.RegistrationNotFound(uuid)
		}
		found = s.PublicRegistration(m.Registration)
		if m.CanEnroll() {
			outcome := m.EnrollmentOutcome(false)
			found.EnrollmentOutcome = &outcome
		}
		if x := m.Tombstone; x != nil {
			found.Tombstone = &x.Expunged
			if x.Booters, err = s.BooterConfirmations(r, x.Seq); err != nil {
				return err
			}
		}
		if found.RootPassword, err = netboot.FindRootPassword(r, m.UUID); err != nil {
			return err
		}
		var document string
		hasSysinfo, err := r.Get(store.SysinfoQuery, []any{m.UUID}, &document)
		if err != nil {
			return err
		}
		if hasSysinfo {
			found.Sysinfo = json.RawMessage(document)
		}
		return nil
	})
	return found, err
}

// operatorEvents lists the lifecycle events that an operator can apply to a registration without
// parameters.
var operatorEvents = []api.Event{lifecycle.Disable, lifecycle.FactoryReset, lifecycle.Readmit, lifecycle.CancelSetup}

// TransitionRegistration applies an operator event that takes no parameters to a
// registration.
func (op Operations) TransitionRegistration(ctx context.Context, serverUUID string, e api.Event) (api.Registration, error) {
	uuid, err := core.ParseMachineUUID(serverUUID)
	if err != nil {
		return api.Registration{}, err
	}
	if !slices.Contains(operatorEvents, e) {
		return api.Registration{}, api.Problemf(api.CodeNotFound, "a registration has no event %s without parameters", e)
	}
	if e == lifecycle.Readmit {
		if err := op.by.Require(api.ActExpunge, "readmit a machine"); err != nil {
			return api.Registration{}, err
		}
	}
	if e == lifecycle.Disable || e == lifecycle.FactoryReset {
		core.Assume(ctx, planner.WhatIf{Event: e, Machines: []string{uuid}}) // lets a dry run preview the impact
	}
	var found api.Registration
	err = op.Write(ctx, string(e), op.Now(), op.by, func(t *store.Tx) error {
		m, err := t.LoadMachine(uuid)
		if err != nil {
			return err
		}
		// An expunged machine can be readmitted even if its registration was deleted.
		if e == lifecycle.Readmit && m.Tombstone != nil {
			err = t.Readmit(m)
			found = m.Registration.Registration
			return err
		}
		if m.StoredState == lifecycle.NoRegistration {
			return store.RegistrationNotFound(uuid)
		}
		switch e {
		case lifecycle.FactoryReset:
			err = FactoryReset(t, m, "")
		case lifecycle.CancelSetup:
			found, err = cancelSetup(t, m)
			return err
		case lifecycle.Readmit:
			p := api.Problemf(api.CodeConflict, "cannot readmit machine %s: it is not expunged", m.UUID)
			p.State = string(m.StoredState)
			return p
		default:
			err = t.EndWithReason(m, e, lifecycle.Facts{}, "")
		}
		if err != nil {
			return err
		}
		found = m.Registration.Registration
		return nil
	})
	return found, err
}

// DeleteRegistration deletes a machine's registration. It succeeds if there is none.
func (op Operations) DeleteRegistration(ctx context.Context, serverUUID, confirm string) error {
	uuid, err := core.ParseMachineUUID(serverUUID)
	if err != nil {
		return err
	}
	core.Assume(ctx, planner.WhatIf{Event: lifecycle.Delete, Machines: []string{uuid}}) // lets a dry run preview the impact
	return op.Write(ctx, "deleting a registration", op.Now(), op.by, func(t *store.Tx) error {
		m, err := t.LoadMachine(uuid)
		if err != nil {
			return err
		}
		blockers, err := store.FindRemovalBlockers(t, m)
		if err != nil {
			return err
		}
		var f lifecycle.Facts
		blockers.SetFacts(lifecycle.Delete, &f)
		next, changed, err := m.Transition(lifecycle.Delete, f)
		if err != nil {
			return blockers.Annotate(err)
		}
		if !changed {
			return nil
		}
		if err := checkDeletionConfirmed(m, confirm); err != nil {
			return err
		}
		if err := endPlacements(t, m, "delete the registration of"); err != nil {
			return err
		}
		d := db.Detail{"from": m.StoredState, "hostname": m.Registration.Hostname, "serial": m.Registration.Serial}
		if m.Node.ID != "" {
			d["node_id"] = m.Node.ID
		}
		if m.Registration.BoundKeyID != "" {
			d["revoked_key"] = m.Registration.BoundKeyID
		}
		seq, err := t.Audit(string(lifecycle.Delete), store.RegistrationSubject(m.UUID), d)
		if err != nil {
			return err
		}
		if err := t.DeleteCredentials(m.UUID); err != nil {
			return err
		}
		return endMachine(t, m, next, seq, "delete")
	})
}

// checkDeletionConfirmed requires the serial number or UUID as confirmation if deleting m would decommission
// a node. That protects a machine which has become a node since the operator last looked at it.
func checkDeletionConfirmed(m *store.Machine, confirm string) error {
	switch {
	case !m.HasLiveNode():
		return nil
	case confirm == "":
		return api.Problemf(api.CodeConflict, "cannot delete machine %s: that would decommission its node %s, which was not confirmed; "+
			"to confirm it with the serial number, run muster machine forget %[1]s", m.UUID, m.Node.Title())
	}
	return m.CheckConfirmation(confirm)
}

// endMachine saves the deletion or factory reset of a machine. It fails if that ends a node without which
// its trust quorum could not unlock the other nodes' disks. verb names the operation in that error.
func endMachine(t *store.Tx, m *store.Machine, next lifecycle.State, seq int64, verb string) error {
	n := m.Node // as it was before the change
	if err := t.SaveMachine(m, next, seq); err != nil {
		return err
	}
	if n.ID == "" || n.Policy == api.PolicyExpunged || n.State == api.NodeDecommissioned {
		return nil // the machine had no node in the fleet
	}
	return checkQuorumSurvives(t, verb, &n)
}

// endPlacements marks all placements of a machine's node as removed, without going through the planner. It
// fails if the node is still in the fleet and holds data, of a module or of resources declared directly on
// the node. The argument verb names the operation in that error.
func endPlacements(t *store.Tx, m *store.Machine, verb string) error {
	if n := &m.Node; n.Policy != api.PolicyExpunged && n.State != api.NodeDecommissioned {
		if err := planning.CheckNoData(t, verb+" node "+n.Title(), n.ID, ""); err != nil {
			return err
		}
		if err := t.CheckNoOwnData(verb, n); err != nil {
			return err
		}
	}
	return t.EndPlacements(m, api.PlacementRemoved)
}

// FactoryReset returns a machine to awaiting setup. It erases no data and does not restart the machine.
// restartMethod says how the caller is going to restart the machine, and is only recorded in the audit
// entry.
func FactoryReset(t *store.Tx, m *store.Machine, restartMethod api.RestartMethod) error {
	policy, err := store.FindBootPolicy(t)
	if err != nil {
		return err
	}
	blockers, err := store.FindRemovalBlockers(t, m)
	if err != nil {
		return err
	}
	_, target, err := t.Store.FindTargetBlueprint(t)
	if err != nil {
		return err
	}
	blockers.ExcuseStoppedReplicas(target, m.Node.ID)
	f := lifecycle.Facts{}
	blockers.SetFacts(lifecycle.FactoryReset, &f)
	// The enrollment image must be set and exist; otherwise the reset machine would
	// have nothing to boot.
	if policy.EnrollmentImage != nil {
		if f.EnrollmentImage, err = store.ImageExists(t, policy.EnrollmentImage.Digest); err != nil {
			return err
		}
	}
	next, changed, err := m.Transition(lifecycle.FactoryReset, f)
	if err != nil {
		return blockers.Annotate(err)
	}
	if !changed {
		return nil
	}
	if err := endPlacements(t, m, "reset"); err != nil {
		return err
	}
	r := m.Registration
	d := db.Detail{"from": m.StoredState, "to": next.Registration, "assigned_pi": r.AssignedImage}
	if m.Node.ID != "" {
		d["node_id"] = m.Node.ID
	}
	if r.BoundKeyID != "" {
		d["revoked_key"] = r.BoundKeyID
	}
	if restartMethod != "" {
		d["restart"] = restartMethod
	}

	// Forget the node, its setup and the machine's last session. The setup attempt counter stays, so that
	// a number is never reused.
	r.NodeID, r.RefreshedAt = "", nil
	r.ConsolePort, r.ConsolePin = 0, ""
	r.DiskLayout = nil
	r.OperationID, r.LastSetupError = "", ""
	r.SetupSession, r.SetupKey, r.ProofHash = "", "", ""
	r.SessionID, r.AnnouncedKey = "", ""
	r.Bus = store.BusSession{}
	r.SurveySession, r.SurveyError = "", ""
	r.SurveyedAt = nil
	seq, err := t.Audit(string(lifecycle.FactoryReset), store.RegistrationSubject(m.UUID), d)
	if err != nil {
		return err
	}
	return endMachine(t, m, next, seq, "reset")
}

// saveSysinfo stores a machine's redacted sysinfo and adds it to the inventory.
func saveSysinfo(t *store.Tx, m *store.Machine, info store.Sysinfo) error {
	if len(info.Redacted) == 0 {
		return nil
	}
	f := &info.Facts
	if _, err := t.Exec(setSysinfoQuery, m.UUID, f.CPUs, f.MemoryMiB, f.RootMiB, f.Illumos, string(info.Redacted)); err != nil {
		return err
	}
	return hardware.SaveCollection(t, m, api.SourceSysinfo, inventory.HardwareOf(info.Facts))
}

// TicketKey is a key for signing access tickets, together with the UUID that its
// machine uses.
type TicketKey struct {
	ServerUUID string
	Key        []byte
}

// TicketKey decrypts one of a machine's ticket keys (log, metadata or move) so that
// the caller can issue a ticket. The request is audited.
func (s *Service) TicketKey(ctx context.Context, now time.Time, by api.Caller, serverUUID string, kind api.TicketKind) (TicketKey, error) {
	k := TicketKey{ServerUUID: serverUUID}
	err := s.Write(ctx, "issuing a ticket", now, by, func(t *store.Tx) error {
		reg, err := store.FindRegistrationEitherOrder(t, serverUUID)
		if err != nil {
			return err
		}
		if reg != nil {
			k.ServerUUID = reg.ServerUUID
		}
		if k.Key, err = s.FindTicketKey(t, k.ServerUUID, kind); err != nil {
			return err
		}
		if k.Key == nil {
			return api.Problemf(api.CodeConflict, "machine %s has no %s key: "+
				"it was not set up by muster, or was taken out of service", serverUUID, kind)
		}
		_, err = t.Audit("issue_ticket", store.RegistrationSubject(k.ServerUUID), db.Detail{"kind": kind})
		return err
	})
	return k, err
}

func (s *Service) Registrations(ctx context.Context, f api.RegistrationFilter) (api.Page[api.Registration], error) {
	return s.Store.Registrations(ctx, f)
}

// ApproveCode approves the machine that displays the approval code. Wrong and expired
// codes return the same error; a used code returns a conflict.
func (op Operations) ApproveCode(ctx context.Context, a api.CodeApproval) (api.Registration, error) {
	if a.ServerUUID == "" {
		return op.approveWithCode(ctx, "", a.Code)
	}
	uuid, err := core.ParseMachineUUID(a.ServerUUID)
	if err != nil {
		return api.Registration{}, err
	}
	return op.approveWithCode(ctx, uuid, a.Code)
}

// checkQuorumSurvives refuses a reset or deletion that has just decommissioned the node n, if the node's trust
// quorum would be left with too few key shares to unlock the other members' disks. It must run after the
// change is saved, because saving locks the quorum's row against concurrent removals. An expunge does not
// call it, and is never refused.
func checkQuorumSurvives(t *store.Tx, verb string, n *api.Node) error {
	name, _, err := store.FindStanding(t, n.ID)
	if err != nil {
		return err
	}
	if name == "" {
		return nil // the node is in no quorum
	}
	q, err := quorums.FindQuorum(t, name)
	if err != nil {
		return err
	}
	if q == nil {
		return nil
	}
	if names := q.StrandedBy(n.ID); len(names) > 0 {
		return api.Problemf(api.CodeConflict, "cannot %s node %s: quorum %s would have fewer than %d shares, "+
			"and after a restart only the recovery key would open the disks of %s; "+
			"add a node and run muster disk encryption status --wait, or expunge the node if it is lost",
			verb, n.Title(), name, q.Group.Committed.Threshold, api.JoinList(names))
	}
	return nil
}
