package registration

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/auth"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/netboot"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
)

// parseSysinfo parses a machine's sysinfo (its hardware description), and checks that it has the UUID
// that the machine presented. It also returns that UUID in canonical form. A non-empty hostname
// argument overrides the hostname in the sysinfo.
func parseSysinfo(serverUUID, hostname string, sysinfo []byte) (string, store.Sysinfo, error) {
	uuid, err := api.ParseUUID(serverUUID)
	if err != nil {
		return "", store.Sysinfo{}, api.Invalid("server_uuid", "%v", err)
	}
	f, redacted, err := inventory.Read(sysinfo)
	if err != nil {
		return "", store.Sysinfo{}, err
	}
	if !api.SameUUID(f.UUID, uuid) {
		return "", store.Sysinfo{}, api.Invalid("sysinfo.UUID", "the sysinfo has UUID %s, but the machine connected as %s", f.UUID, uuid)
	}
	f.Hostname = cmp.Or(hostname, f.Hostname)
	return uuid, store.Sysinfo{Facts: f, Redacted: redacted}, nil
}

// Register is SaveRegistration with a rate limit.
func (op Operations) Register(ctx context.Context, r api.RegisterRequest) (api.RegisterReply, error) {
	now := op.Now()
	if err := op.registerLimiter.Check(now, op.by.Source); err != nil {
		return api.RegisterReply{}, err
	}
	// Every request counts against the limit, even a successful one, because it is an unauthenticated write.
	op.registerLimiter.RecordFailure(now, op.by.Source)
	return op.SaveRegistration(ctx, now, op.by, r)
}

// SaveRegistration records a machine's unauthenticated request to join, and issues a code with which an
// operator can approve the machine. It creates no boot record. While an auto-approve window (a period
// that an operator has opened for that purpose) lasts, it approves the machine instead of issuing a code.
func (s *Service) SaveRegistration(ctx context.Context, now time.Time, by api.Caller, q api.RegisterRequest) (api.RegisterReply, error) {
	var reply api.RegisterReply
	uuid, info, err := parseSysinfo(q.ServerUUID, q.Hostname, q.Sysinfo)
	if err != nil {
		return reply, err
	}
	if err := checkRegister(q); err != nil {
		return reply, err
	}
	if _, err := netboot.ParseIPv4("admin_ip", q.AdminIP); q.AdminIP != "" && err != nil {
		info.Facts.Warnings = append(info.Facts.Warnings, api.InventoryWarning{
			Field:   "admin_ip",
			Message: fmt.Sprintf("%.64q is not an IPv4 address; it was ignored", q.AdminIP),
		})
	}
	var rejection error
	err = s.Write(ctx, "registering", now, by, func(t *store.Tx) error {
		reply, rejection, err = applyRegistration(t, uuid, q, info)
		// Rate-limit the audit entries that this anonymous caller causes. An approval by the auto-approve
		// window is exempt, because the window has its own limits.
		if reply.State != api.Approved {
			t.LimitAudit()
		}
		return err
	})
	if err != nil {
		return reply, err
	}
	return reply, rejection
}

// checkRegister validates the port of the machine's console service, and the SHA-256 of that service's
// TLS public key, in a request to register.
func checkRegister(q api.RegisterRequest) error {
	if (q.ConsolePort == 0) != (q.ConsolePin == "") {
		return api.Invalid("console_listen_port", "console_listen_port and console_tls_spki_sha256_hex must be set together")
	}
	if q.ConsolePort < 0 || q.ConsolePort > 65535 {
		return api.Invalid("console_listen_port", "%d is not a TCP port", q.ConsolePort)
	}
	if q.ConsolePin != "" && !isHex(q.ConsolePin, 64) {
		return api.Invalid("console_tls_spki_sha256_hex", "a SHA-256 digest must be 64 hexadecimal digits")
	}
	return nil
}

// applyRegistration decides on a machine's request to register, and saves it if it is accepted. If the
// machine's identifiers conflict with a registered machine, the error is in the result named rejection
// and err is nil, so that the transaction still commits the record of the conflict.
func applyRegistration(
	t *store.Tx, uuid string, q api.RegisterRequest, info store.Sysinfo,
) (reply api.RegisterReply, rejection, err error) {
	m, err := t.LoadMachine(uuid)
	if err != nil {
		return reply, nil, err
	}
	w, err := findWindow(t, api.AutoApproveWindow, t.Now)
	if err != nil {
		return reply, nil, err
	}
	policy, err := store.FindBootPolicy(t)
	if err != nil {
		return reply, nil, err
	}
	// The window approves no machine while the boot policy asks for a burn-in; see checkWindowUsable.
	w.Open = w.Open && policy.BurnInSeconds == 0
	// Some UUIDs, serial numbers and MAC addresses are vendor defaults, and so identify no machine.
	shared, err := t.SharedEvidence()
	if err != nil {
		return reply, nil, err
	}
	if row, ok := shared.UUID(uuid); ok && m.StoredState == lifecycle.NoRegistration {
		return reply, sharedUUIDError(uuid, row), nil
	}
	// existing is the registered machine whose identifiers conflict with this hardware, or nil.
	existing, verdict, err := checkIdentity(t, m, shared, info)
	if err != nil {
		return reply, nil, err
	}
	next, _, err := m.Transition(lifecycle.Register, lifecycle.Facts{SameMachine: existing == nil, WindowOpen: w.Open})
	if err != nil {
		isConflict := api.IsCode(err, api.CodeConflict) && existing != nil
		if isConflict && m.InConflict(lifecycle.Register, lifecycle.Facts{WindowOpen: w.Open}) {
			rejection = explainConflict(err, verdict)
			return reply, rejection, recordConflict(t, existing, uuid, info, verdict, bootMACOf(info), t.Caller.Source)
		}
		return reply, nil, suggestReenrollment(m, err)
	}
	if m.StoredState == lifecycle.NoRegistration && next.Registration == api.Pending {
		if err := checkMachineQuota(t, ""); err != nil {
			return reply, nil, err
		}
	}
	reply, err = saveNewRegistration(t, m, next, w, q, info)
	return reply, nil, err
}

// saveNewRegistration stores an accepted registration, either approving it under an
// open auto-approve window or issuing an approval code.
func saveNewRegistration(
	t *store.Tx, m *store.Machine, next lifecycle.State, w api.Window, q api.RegisterRequest, info store.Sysinfo,
) (reply api.RegisterReply, err error) {
	// The machine is accepted now, so delete any identity conflict that an earlier attempt recorded.
	if err := clearOwnConflict(t, m, bootMACOf(info)); err != nil {
		return reply, err
	}
	pollToken, err := t.Store.RandomHex(16)
	if err != nil {
		return reply, err
	}
	r := m.Registration
	// This request is unauthenticated, and anyone can send the UUID of an existing node. So it must not
	// change that node's name, address or inventory. Once approved, the machine reports them again
	// with its API key.
	if m.HasLiveNode() {
		info = store.Sysinfo{}
	} else {
		r.ApplySysinfo(info)
		r.SourceAddress = t.Caller.Source
	}
	r.EnrollmentMethod, r.LastSeen = api.EnrollByApprovalCode, t.Now
	r.ConsolePort, r.ConsolePin = q.ConsolePort, q.ConsolePin
	r.UsedCodeHash, r.PollHash = nil, store.HashSecret(pollToken)
	d := db.Detail{"from": m.StoredState, "to": next.Registration, "hostname": r.Hostname, "serial": r.Serial, "macs": r.MACs}
	if next.Registration == api.Approved { // the window approves the machine
		r.EnrollmentMethod = api.EnrollByWindow
		if r.BoundKeyID, err = t.Store.NewID(); err != nil {
			return reply, err
		}
		d["window_opened_by"], d["api_key"] = w.OpenedBy, r.BoundKeyID
		// Count the machine against the number of machines that the window may approve.
		if err := takeSlot(t, w, m.UUID); err != nil {
			return reply, err
		}
	} else if reply, err = issueApprovalCode(t, r); err != nil {
		return reply, err
	}
	seq, err := t.Audit(string(lifecycle.Register), store.RegistrationSubject(m.UUID), d)
	if err != nil {
		return reply, err
	}
	if err := t.SaveMachine(m, next, seq); err != nil {
		return reply, err
	}
	if err := saveSysinfo(t, m, info); err != nil {
		return reply, err
	}
	reply.ServerUUID, reply.State = m.UUID, r.State
	reply.PollToken = pollToken
	// Fail if this caller's unapproved machines would take up too much storage.
	return reply, t.ChargeWaitingMachine(m)
}

// sharedUUIDError returns the error for a machine with a vendor default UUID that enrolls
// without a boot record.
func sharedUUIDError(uuid string, row api.SharedIdentity) error {
	return api.Problemf(api.CodeConflict, "UUID %s is a default that many boards share (%s); "+
		"run muster-host register --uuid with a unique UUID", uuid, row.Vendor)
}

// issueApprovalCode issues an approval code for the machine to display.
func issueApprovalCode(t *store.Tx, r *store.Registration) (reply api.RegisterReply, err error) {
	keys, err := t.LookupKeys()
	if err != nil {
		return reply, err
	}
	code, err := newApprovalCode(t)
	if err != nil {
		return reply, err
	}
	expires := t.Now.Add(lifecycle.CodeDeadline)
	r.CodeHash, r.ApprovalCodeExpires = keys[0].HashApprovalCode(code), &expires
	return api.RegisterReply{ApprovalCode: api.FormatApprovalCode(code), ApprovalCodeExpires: &expires}, nil
}

// bootMACOf returns the MAC address of the NIC that a machine reports as its boot NIC, or else that of its
// first NIC, or "".
func bootMACOf(info store.Sysinfo) string {
	if info.Facts.AdminMAC == "" && len(info.Facts.MACs) > 0 {
		return info.Facts.MACs[0]
	}
	return info.Facts.AdminMAC
}

// newApprovalCode generates an approval code that no registration is showing or was approved with.
func newApprovalCode(t *store.Tx) (string, error) {
	for range 100 {
		n, err := t.Store.RandomUint32()
		if err != nil {
			return "", err
		}
		code := api.ApprovalCode(n)
		_, taken, err := findByApprovalCode(t, registrationByCodeQuery, code)
		if err != nil {
			return "", err
		}
		if taken {
			continue
		}
		// A used code is not issued again either. Otherwise an operator who repeats an approval would
		// approve another machine.
		_, wasUsed, err := findByApprovalCode(t, registrationByUsedCodeQuery, code)
		if err != nil {
			return "", err
		}
		if !wasUsed {
			return code, nil
		}
	}
	return "", errors.New("no unused approval code found in 100 attempts")
}

// findBySecretHash finds the machine that a secret's hash belongs to. The query q must select the
// machine's UUID and the stored hash, which is then compared again in constant time.
func findBySecretHash(t *store.Tx, q *db.Query, hash []byte) (uuid string, found bool, err error) {
	var stored []byte
	found, err = t.Get(q, []any{hash}, &uuid, &stored)
	return uuid, found && store.ConstantTimeEqual(stored, hash), err
}

// findByApprovalCode finds the machine that the query q selects for an approval code. Codes are stored as
// hashes with a key that is derived from the master key. The master key may have been rotated since the
// code was issued, so the hash keys of earlier master keys are tried too.
func findByApprovalCode(t *store.Tx, q *db.Query, code string) (uuid string, found bool, err error) {
	keys, err := t.LookupKeys()
	if err != nil {
		return "", false, err
	}
	for _, k := range keys {
		uuid, found, err := findBySecretHash(t, q, k.HashApprovalCode(code))
		if err != nil {
			return "", false, err
		}
		if found {
			return uuid, true, nil
		}
	}
	return "", false, nil
}

// approveWithCode approves a machine by approval code. Wrong codes are limited per source
// and in total, because a code has only 30 bits and lasts an hour. An operator who has
// approved from the same source before is exempt from the total limit.
func (op Operations) approveWithCode(ctx context.Context, serverUUID, code string) (api.Registration, error) {
	now := op.Now()
	isKnownSource := op.approverSources.Contains(op.by.String(), op.by.Source)
	refund, err := op.codeLimiter.Reserve(now, op.by.Source, isKnownSource)
	if err != nil {
		return api.Registration{}, err
	}
	r, err := op.approveByCode(ctx, now, op.by, serverUUID, code)
	if !api.IsCode(err, api.CodeNotFound) {
		refund() // only a wrong code counts against the limits
	}
	if err == nil {
		op.approverSources.Add(op.by.String(), op.by.Source)
	}
	return r, err
}

// approveByCode approves the machine that shows an approval code. If wantUUID is not empty, the code must
// belong to that machine, and another machine's code is treated as unknown.
func (s *Service) approveByCode(ctx context.Context, now time.Time, by api.Caller, wantUUID, code string) (api.Registration, error) {
	var approved api.Registration
	plain, err := api.ParseApprovalCode(code)
	if err != nil {
		return approved, api.Invalid("code", "%v", err)
	}
	err = s.Write(ctx, "approving an approval code", now, by, func(t *store.Tx) error {
		uuid, found, err := findByApprovalCode(t, registrationByCodeQuery, plain)
		if err != nil {
			return err
		}
		isWantedMachine := found && api.SameUUID(uuid, wantUUID)
		if wantUUID != "" && !isWantedMachine {
			return api.Problemf(api.CodeNotFound, "machine %s is not showing this approval code; "+
				"codes are single-use and last an hour, so check the code on that machine", wantUUID)
		}
		if !found {
			return rejectApprovalCode(t, plain)
		}
		m, err := t.LoadMachine(uuid)
		if err != nil {
			return err
		}
		if m.Registration.ApprovalCodeExpires == nil || !t.Now.Before(*m.Registration.ApprovalCodeExpires) {
			return unknownCodeError()
		}
		outcome := m.EnrollmentOutcome(false)
		if err := approveRegistration(t, m); err != nil {
			return err
		}
		outcome.NodeID = m.Node.ID
		approved = m.Registration.Registration
		approved.EnrollmentOutcome = &outcome
		return nil
	})
	return approved, err
}

// rejectApprovalCode returns the error for an approval code that no machine is showing: a conflict if the
// code was already used, and otherwise a not-found error.
func rejectApprovalCode(t *store.Tx, code string) error {
	uuid, found, err := findByApprovalCode(t, registrationByUsedCodeQuery, code)
	if err != nil {
		return err
	}
	if !found {
		return unknownCodeError()
	}
	reg, err := store.FindRegistration(t, uuid)
	if err != nil {
		return err
	}
	if reg == nil {
		return unknownCodeError()
	}
	p := api.Problemf(api.CodeConflict, "this approval code was already used, for machine %s; codes are single-use", uuid)
	p.State = string(reg.State)
	return p
}

func unknownCodeError() error {
	return api.Problemf(api.CodeNotFound, "no machine is showing this approval code; "+
		"codes are single-use and last an hour, so check the code on the machine")
}

// approveRegistration approves a pending machine. It only reserves an ID for the agent key; the key's secret
// is generated when the machine polls for it.
func approveRegistration(t *store.Tx, m *store.Machine) error {
	next, _, err := m.Transition(lifecycle.Approve, lifecycle.Facts{Code: true})
	if err != nil {
		return err
	}
	id, err := t.Store.NewID()
	if err != nil {
		return err
	}
	m.Registration.BoundKeyID = id
	m.Registration.UsedCodeHash = m.Registration.CodeHash
	seq, err := t.Audit(string(lifecycle.Approve), store.RegistrationSubject(m.UUID), db.Detail{
		"from": m.StoredState, "to": next.Registration, "api_key": id,
	})
	if err != nil {
		return err
	}
	return t.SaveMachine(m, next, seq)
}

// awaitApproval waits, for at most the given duration, until a registration is no longer pending, and
// returns its status. Many machines may be waiting at once, so it reads the registration again only when
// the change feed mentions it. The read that finds the machine approved also creates its agent key.
func (op Operations) awaitApproval(ctx context.Context, pollToken string, wait time.Duration) (status api.RegisterStatus, err error) {
	subject, err := op.pollSubject(ctx, pollToken)
	if err != nil {
		return status, err
	}
	err = op.Watcher.WaitUntil(ctx, subject, wait, func() (bool, error) {
		status, err = op.PollRegistration(ctx, op.Now(), op.by, pollToken)
		return status.State != api.Pending, err
	})
	return status, err
}

// PollRegistration answers a machine that is polling for approval. After approval, the
// first poll creates the agent key and returns it; the key is delivered only once.
func (s *Service) PollRegistration(ctx context.Context, now time.Time, by api.Caller, pollToken string) (api.RegisterStatus, error) {
	hash := store.HashSecret(pollToken)
	var status api.RegisterStatus
	awaitsKey := false
	err := s.Snapshot(ctx, "polling a registration", func(r *db.ReadTx) error {
		reg, err := findByPollToken(r, hash)
		if err != nil {
			return err
		}
		status = registerStatus(reg)
		awaitsKey = reg.CredentialState == lifecycle.Undelivered
		return nil
	})
	if err != nil {
		return status, err
	}
	if !awaitsKey {
		return status, nil
	}
	err = s.Write(ctx, "delivering a key", now, by, func(t *store.Tx) error {
		reg, err := findByPollToken(t, hash)
		if err != nil {
			return err
		}
		if reg.CredentialState != lifecycle.Undelivered { // a concurrent poll received the key
			status = registerStatus(reg)
			return nil
		}
		m, err := t.LoadMachine(reg.ServerUUID)
		if err != nil {
			return err
		}
		status, err = deliverAgentKey(t, m)
		return err
	})
	return status, err
}

// pollSubject returns the name (subject) under which the change feed reports changes to the
// registration that a poll token belongs to. An unknown token gives a not_found error.
func (s *Service) pollSubject(ctx context.Context, pollToken string) (subject string, err error) {
	err = s.Snapshot(ctx, "polling a registration", func(r *db.ReadTx) error {
		reg, err := findByPollToken(r, store.HashSecret(pollToken))
		if err != nil {
			return err
		}
		subject = store.RegistrationSubject(reg.ServerUUID)
		return nil
	})
	return subject, err
}

func registerStatus(r *store.Registration) api.RegisterStatus {
	return api.RegisterStatus{State: r.State, Delivered: r.CredentialState == lifecycle.Live}
}

func findByPollToken(from db.Querier, hash []byte) (*store.Registration, error) {
	var uuid string
	var stored []byte
	found, err := from.Get(registrationByPollQuery, []any{hash}, &uuid, &stored)
	if err != nil {
		return nil, err
	}
	unknown := api.Problemf(api.CodeNotFound, "this poll token is unknown or no longer valid; register again")
	if !found || !store.ConstantTimeEqual(stored, hash) {
		return nil, unknown
	}
	reg, err := store.FindRegistration(from, uuid)
	if err != nil {
		return nil, err
	}
	if reg == nil {
		return nil, unknown
	}
	return reg, nil
}

func deliverAgentKey(t *store.Tx, m *store.Machine) (status api.RegisterStatus, err error) {
	next, _, err := m.Transition(lifecycle.Deliver, lifecycle.Facts{})
	if err != nil {
		return status, err
	}
	secret, err := mintAgentKey(t, m)
	if err != nil {
		return status, err
	}
	m.Registration.SourceAddress = t.Caller.Source
	seq, err := t.Audit(string(lifecycle.Deliver), store.RegistrationSubject(m.UUID), db.Detail{"api_key": m.Registration.BoundKeyID})
	if err != nil {
		return status, err
	}
	if err := t.SaveMachine(m, next, seq); err != nil {
		return status, err
	}
	return api.RegisterStatus{State: m.Registration.State, APIKey: secret}, nil
}

// mintAgentKey generates the agent key's secret, for the key ID that was reserved at
// approval.
func mintAgentKey(t *store.Tx, m *store.Machine) (secret string, err error) {
	return auth.MintKey(t, api.APIKey{
		ID: m.Registration.BoundKeyID, Scope: api.ScopeAgent, ServerUUID: m.UUID,
		CreatedAt: t.Now, CreatedBy: t.Caller.String(),
	})
}

// RegisterStatus returns a registration's status, after waiting at most the given duration for its approval.
func (op Operations) RegisterStatus(ctx context.Context, pollToken string, wait time.Duration) (api.RegisterStatus, error) {
	if !isHex(pollToken, 32) {
		return api.RegisterStatus{}, api.Invalid("poll_token", "must be the 32 hex digits returned by registration")
	}
	status, err := op.awaitApproval(ctx, pollToken, wait)
	if api.IsCode(err, api.CodeNotFound) {
		// Only unknown tokens are throttled. A valid token has 128 random bits, and cannot be guessed.
		err = op.pollTokenLimiter.Reject(op.Now(), op.by.Source, err)
	}
	return status, err
}
