package store

import (
	"context"
	"encoding/hex"
	"errors"
	"regexp"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
)

// said is a machine's sysinfo report, validated and redacted.
type said struct {
	facts    inventory.Facts
	redacted []byte
}

// read parses a machine's sysinfo and checks it against the UUID that the machine
// presented.
func read(serverUUID string, sysinfo []byte) (string, said, error) {
	uuid, err := api.ParseUUID(serverUUID)
	if err != nil {
		return "", said{}, api.Invalid("server_uuid", "%v", err)
	}
	f, redacted, err := inventory.Read(sysinfo)
	if err != nil {
		return "", said{}, err
	}
	if !api.SameUUID(f.UUID, uuid) {
		return "", said{}, api.Invalid("sysinfo.UUID", "the sysinfo has UUID %s, but the machine connected as %s", f.UUID, uuid)
	}
	return uuid, said{f, redacted}, nil
}

// plainName matches acceptable reported hostnames. Hostnames are inserted into
// templates, including scripts.
var plainName = regexp.MustCompile(`^\w[\w.-]*$`)

// take copies the reported facts into the registration.
func (r *registration) take(s said) {
	r.Manufacturer, r.Product, r.Serial = s.facts.Manufacturer, s.facts.Product, s.facts.Serial
	if plainName.MatchString(s.facts.Hostname) { // a bare machine reports no hostname and keeps its approved one
		r.Hostname = s.facts.Hostname
	}
	r.MACs = append([]string{}, s.facts.MACs...)
	r.addMAC(s.facts.AdminMAC)
}

// Register starts enrollment by claim code. It is anonymous and creates no boot record.
// While an auto-approve window is open, it takes a slot instead of issuing a code.
func (s *Store) Register(ctx context.Context, now time.Time, by api.Caller, q api.RegisterRequest) (api.RegisterReply, error) {
	var reply api.RegisterReply
	uuid, what, err := read(q.ServerUUID, q.Sysinfo)
	if err != nil {
		return reply, err
	}
	if err := checkRegister(q); err != nil {
		return reply, err
	}
	var refused error
	err = s.write(ctx, "registering", now, by, func(t *tx) error {
		reply, refused, err = t.register(uuid, q, what)
		return err
	})
	if err == nil {
		err = refused
	}
	return reply, err
}

func checkRegister(q api.RegisterRequest) error {
	if (q.ConsolePort == 0) != (q.ConsolePin == "") {
		return api.Invalid("console_listen_port", "console_listen_port and console_tls_spki_sha256_hex must be set together")
	}
	if q.ConsolePort < 0 || q.ConsolePort > 65535 {
		return api.Invalid("console_listen_port", "%d is not a TCP port", q.ConsolePort)
	}
	if pin, err := hex.DecodeString(q.ConsolePin); err != nil || q.ConsolePin != "" && len(pin) != 32 {
		return api.Invalid("console_tls_spki_sha256_hex", "a SHA-256 digest must be 64 hexadecimal digits")
	}
	if q.AdminIP != "" {
		if _, err := ipv4("admin_ip", q.AdminIP); err != nil {
			return err
		}
	}
	if q.Hostname != "" && !api.ValidHostname(q.Hostname) {
		return api.Invalid("hostname", "%.64q is not an RFC 1123 label", q.Hostname)
	}
	return nil
}

func (t *tx) register(uuid string, q api.RegisterRequest, what said) (reply api.RegisterReply, refused, err error) {
	m, err := t.load(uuid)
	if err != nil {
		return reply, nil, err
	}
	w, err := findWindow(t, api.AutoApproveWindow, t.now)
	if err != nil {
		return reply, nil, err
	}
	sh, err := t.shared()
	if err != nil {
		return reply, nil, err
	}
	if row, is := sh.UUID(uuid); is && m.had == lifecycle.NoRegistration {
		return reply, sharedUUID(uuid, row), nil
	}
	incumbent, verdict, err := t.judge(m, sh, what)
	if err != nil {
		return reply, nil, err
	}
	next, _, err := m.raise(lifecycle.Register, lifecycle.Facts{SameMachine: incumbent == nil, WindowOpen: w.Open})
	if api.IsCode(err, api.CodeConflict) && incumbent != nil && m.contested(lifecycle.Register, lifecycle.Facts{WindowOpen: w.Open}) {
		return reply, waiting(err, verdict), t.contest(incumbent, uuid, what, verdict, bootMACOf(what), t.by.Source)
	}
	if err != nil {
		return reply, nil, m.waysIn(err)
	}
	if m.had == lifecycle.NoRegistration {
		if err := t.roomForMachine(""); err != nil {
			return reply, nil, err
		}
	}
	reply, err = t.takeIn(m, next, w, q, what)
	return reply, nil, err
}

// takeIn stores an accepted registration, either approving it with a window slot or
// issuing a claim code.
func (t *tx) takeIn(m *machine, next lifecycle.State, w api.Window, q api.RegisterRequest, what said) (reply api.RegisterReply, err error) {
	if err := t.settledIn(m, bootMACOf(what)); err != nil {
		return reply, err
	}
	token, err := t.s.randomHex(16)
	if err != nil {
		return reply, err
	}
	r := m.reg
	r.take(what)
	if q.Hostname != "" {
		r.Hostname = q.Hostname
	}
	r.EnrollmentMethod, r.LastSeen, r.source = api.EnrollByClaimCode, t.now, t.by.Source
	r.ConsolePort, r.ConsolePin = q.ConsolePort, q.ConsolePin
	r.claimUsed, r.pollHash = nil, hashed(token)
	d := detail{"from": m.had, "to": next.Registration, "hostname": r.Hostname, "serial": r.Serial, "macs": r.MACs}
	if byWindow := next.Registration == api.Approved; byWindow {
		r.EnrollmentMethod = api.EnrollByWindow
		if r.BoundKeyID, err = t.s.newID(); err != nil {
			return reply, err
		}
		d["window_opened_by"], d["api_key"] = w.OpenedBy, r.BoundKeyID
		if err := t.takeSlot(w, m.uuid); err != nil {
			return reply, err
		}
	} else if reply, err = t.showCode(r); err != nil {
		return reply, err
	}
	seq, err := t.record(string(lifecycle.Register), subject(m.uuid), d)
	if err != nil {
		return reply, err
	}
	if err := t.save(m, next, seq); err != nil {
		return reply, err
	}
	if err := t.keepSysinfo(m, what); err != nil {
		return reply, err
	}
	reply.ServerUUID, reply.State, reply.PollToken = m.uuid, r.State, token
	return reply, nil
}

// sharedUUID returns the error for a machine with a vendor default UUID that enrolls
// without a boot record.
func sharedUUID(uuid string, row api.SharedIdentity) error {
	return api.Problemf(api.CodeConflict, "UUID %s is a default that many boards share (%s); run muster-host register --uuid with a unique UUID", uuid, row.Vendor)
}

// showCode issues a claim code for the machine to display.
func (t *tx) showCode(r *registration) (reply api.RegisterReply, err error) {
	code, err := t.freeCode()
	if err != nil {
		return reply, err
	}
	expires := t.now.Add(lifecycle.ClaimDeadline)
	r.claimHash, r.ClaimCodeExpires = t.s.vault.claim(code), &expires
	return api.RegisterReply{ClaimCode: api.FormatClaimCode(code), ClaimCodeExpires: &expires}, nil
}

// contested reports whether a rejected machine should be recorded as a conflict: either
// only its evidence blocks it, or it uses the UUID of a live machine.
func (m *machine) contested(e api.Event, f lifecycle.Facts) bool {
	live := m.had == api.Approved || m.had == api.SettingUp || m.had == api.AwaitingSetup
	return live || m.onlyEvidence(e, f)
}

// onlyEvidence reports whether the event would be allowed if the machine's evidence
// matched.
func (m *machine) onlyEvidence(e api.Event, f lifecycle.Facts) bool {
	f.SameMachine = true
	_, _, err := m.raise(e, f)
	return err == nil
}

func bootMACOf(what said) string {
	if what.facts.AdminMAC == "" && len(what.facts.MACs) > 0 {
		return what.facts.MACs[0]
	}
	return what.facts.AdminMAC
}

// freeCode generates a claim code that is not in use.
func (t *tx) freeCode() (string, error) {
	for range 100 {
		n, err := t.s.randomCode()
		if err != nil {
			return "", err
		}
		code := api.ClaimCode(n)
		taken, err := t.get(claimTaken, []any{t.s.vault.claim(code)}, new(int))
		if err != nil || !taken {
			return code, err
		}
	}
	return "", errors.New("no unused claim code found in 100 attempts")
}

// bySecret finds the machine that a secret's hash belongs to. It confirms the index
// lookup with a constant-time comparison.
func (t *tx) bySecret(q *query, hash []byte) (uuid string, found bool, err error) {
	var kept []byte
	found, err = t.get(q, []any{hash}, &uuid, &kept)
	return uuid, found && equal(kept, hash), err
}

// ApproveCode approves the machine that displays the claim code. Wrong and expired
// codes return the same error; a used code returns a conflict.
func (s *Store) ApproveCode(ctx context.Context, now time.Time, by api.Caller, code string) (api.Registration, error) {
	return s.ApproveMachine(ctx, now, by, "", code)
}

// ApproveMachine approves a claim code only if it belongs to the given machine; an
// empty UUID matches any. Another machine's code is treated as unknown.
func (s *Store) ApproveMachine(ctx context.Context, now time.Time, by api.Caller, meant, code string) (api.Registration, error) {
	var approved api.Registration
	plain, err := api.ParseClaimCode(code)
	if err != nil {
		return approved, api.Invalid("code", "%v", err)
	}
	err = s.write(ctx, "approving a claim code", now, by, func(t *tx) error {
		uuid, found, err := t.bySecret(registrationByClaim, s.vault.claim(plain))
		if err != nil {
			return err
		}
		if meant != "" && !(found && api.SameUUID(uuid, meant)) {
			return api.Problemf(api.CodeNotFound, "machine %s is not showing this claim code; codes are single-use and last an hour, so check the code on that machine", meant)
		}
		if !found {
			return t.wrongCode(plain)
		}
		m, err := t.load(uuid)
		if err != nil {
			return err
		}
		if m.reg.ClaimCodeExpires == nil || !t.now.Before(*m.reg.ClaimCodeExpires) {
			return wrongCode()
		}
		as := m.comesAs(false)
		if err := t.approve(m); err != nil {
			return err
		}
		as.NodeID = m.node.ID
		approved = m.reg.Registration
		approved.EnrollmentOutcome = &as
		return nil
	})
	return approved, err
}

// wrongCode returns the error for a claim code that is not open, distinguishing one
// that was already used.
func (t *tx) wrongCode(code string) error {
	uuid, found, err := t.bySecret(registrationByUsed, t.s.vault.claim(code))
	if err != nil {
		return err
	}
	if !found {
		return wrongCode()
	}
	reg, err := findRegistration(t, uuid)
	if err != nil || reg == nil {
		return err
	}
	p := api.Problemf(api.CodeConflict, "this claim code was already used, for machine %s; codes are single-use", uuid)
	p.State = string(reg.State)
	return p
}

func wrongCode() error {
	return api.Problemf(api.CodeNotFound, "no machine is showing this claim code; codes are single-use and last an hour, so check the code on the machine")
}

func (t *tx) approve(m *machine) error {
	next, _, err := m.raise(lifecycle.Approve, lifecycle.Facts{Code: true})
	if err != nil {
		return err
	}
	id, err := t.s.newID()
	if err != nil {
		return err
	}
	m.reg.BoundKeyID, m.reg.claimUsed = id, m.reg.claimHash
	seq, err := t.record(string(lifecycle.Approve), subject(m.uuid), detail{"from": m.had, "to": next.Registration, "api_key": id})
	if err != nil {
		return err
	}
	return t.save(m, next, seq)
}

// RegisterStatus answers a machine's poll. After approval, the first poll creates the
// agent key and returns it; the key is delivered only once.
func (s *Store) RegisterStatus(ctx context.Context, now time.Time, by api.Caller, pollToken string) (api.RegisterStatus, error) {
	hash := hashed(pollToken)
	var status api.RegisterStatus
	due := false
	if err := s.read(ctx, "polling a registration", func(r *reading) error {
		reg, err := byPoll(r, hash)
		if err == nil {
			status, due = statusOf(reg), reg.credential == lifecycle.Undelivered
		}
		return err
	}); err != nil || !due {
		return status, err
	}
	err := s.write(ctx, "delivering a key", now, by, func(t *tx) error {
		reg, err := byPoll(t, hash)
		if err != nil {
			return err
		}
		if reg.credential != lifecycle.Undelivered { // a concurrent poll received the key
			status = statusOf(reg)
			return nil
		}
		m, err := t.load(reg.ServerUUID)
		if err != nil {
			return err
		}
		status, err = t.deliver(m)
		return err
	})
	return status, err
}

// PollSubject returns the feed subject of the registration that a poll token belongs
// to, or a not_found error.
func (s *Store) PollSubject(ctx context.Context, pollToken string) (about string, err error) {
	err = s.read(ctx, "polling a registration", func(r *reading) error {
		reg, err := byPoll(r, hashed(pollToken))
		if err == nil {
			about = subject(reg.ServerUUID)
		}
		return err
	})
	return about, err
}

func statusOf(r *registration) api.RegisterStatus {
	return api.RegisterStatus{State: r.State, Delivered: r.credential == lifecycle.Live}
}

func byPoll(from source, hash []byte) (*registration, error) {
	var uuid string
	var kept []byte
	found, err := from.get(registrationByPoll, []any{hash}, &uuid, &kept)
	if err != nil {
		return nil, err
	}
	unknown := api.Problemf(api.CodeNotFound, "this poll token is unknown or no longer valid; register again")
	if !found || !equal(kept, hash) {
		return nil, unknown
	}
	reg, err := findRegistration(from, uuid)
	if err == nil && reg == nil {
		return nil, unknown
	}
	return reg, err
}

func (t *tx) deliver(m *machine) (status api.RegisterStatus, err error) {
	next, _, err := m.raise(lifecycle.Deliver, lifecycle.Facts{})
	if err != nil {
		return status, err
	}
	secret, err := t.mintAgentKey(m)
	if err != nil {
		return status, err
	}
	seq, err := t.record(string(lifecycle.Deliver), subject(m.uuid), detail{"api_key": m.reg.BoundKeyID})
	if err != nil {
		return status, err
	}
	if err := t.save(m, next, seq); err != nil {
		return status, err
	}
	return api.RegisterStatus{State: m.reg.State, APIKey: secret}, nil
}

// mintAgentKey generates the secret for the key ID that the approval reserved.
func (t *tx) mintAgentKey(m *machine) (secret string, err error) {
	return t.mintKey(api.APIKey{ID: m.reg.BoundKeyID, Scope: api.ScopeAgent, ServerUUID: m.uuid, CreatedAt: t.now, CreatedBy: t.by.String()})
}
