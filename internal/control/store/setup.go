package store

import (
	"context"
	"errors"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/proto/setup"
)

// Secrets holds a machine's setup secrets. They are generated in the transaction that
// delivers them, and leave it only encrypted for the machine.
type Secrets struct {
	APIKey   string
	ProofKey []byte
	Tickets  setup.TicketKeys
}

// Sealer builds the setup bundle for r from its new secrets, encrypted to publicKey. It
// must not retain the secrets, and may be called more than once.
type Sealer func(r api.Registration, publicKey string, secrets Secrets) (api.TakenBundle, error)

// TakeBundle returns the bundle of an approved setup. A bundle can be fetched only
// once.
func (s *Store) TakeBundle(ctx context.Context, now time.Time, by api.Caller, serverUUID string, q api.TakeRequest, seal Sealer) (api.TakenBundle, error) {
	var taken api.TakenBundle
	err := s.write(ctx, "fetching a setup bundle", now, by, func(t *tx) error {
		m, err := t.load(serverUUID)
		if err != nil {
			return err
		}
		if m.had == lifecycle.NoRegistration {
			return unknownMachine(serverUUID)
		}
		next, _, err := m.raise(lifecycle.Take, lifecycle.Facts{
			Epoch:   q.Epoch == m.reg.SetupEpoch,
			Session: q.Session != "" && q.Session == m.reg.setupSession,
		})
		if err != nil {
			return err
		}
		secrets, err := t.mintSecrets(m)
		if err != nil {
			return err
		}
		if taken, err = seal(m.reg.Registration, m.reg.setupKey, secrets); err != nil {
			return err
		}
		seq, err := t.record(string(lifecycle.Take), subject(m.uuid), detail{
			"operation_id": m.reg.OperationID, "setup_epoch": m.reg.SetupEpoch, "api_key": m.reg.BoundKeyID})
		if err != nil {
			return err
		}
		if err := t.save(m, next, seq); err != nil {
			return err
		}
		return t.appendLines(m.uuid, []api.SetupStep{{At: t.now, Step: "taken", Text: "the booter fetched the sealed bundle"}}, 0)
	})
	return taken, err
}

func (t *tx) mintSecrets(m *machine) (v Secrets, err error) {
	if v.APIKey, err = t.mintAgentKey(m); err != nil {
		return v, err
	}
	if v.ProofKey, err = t.s.random(32); err != nil {
		return v, err
	}
	m.reg.proofHash = setup.HashProof(setup.Proof(v.ProofKey, m.uuid, m.reg.SetupEpoch))
	for _, k := range []struct {
		purpose string
		key     *[]byte
	}{{"console", &v.Tickets.Console}, {"metadata", &v.Tickets.Metadata}, {"move", &v.Tickets.Move}} {
		if *k.key, err = t.s.random(32); err != nil {
			return v, err
		}
		nonce, err := t.s.random(t.s.vault.seals.NonceSize())
		if err != nil {
			return v, err
		}
		if _, err := t.exec(setTicket, m.uuid, k.purpose, t.s.vault.seal(nonce, *k.key, ticketOwner(m.uuid, k.purpose))); err != nil {
			return v, err
		}
	}
	return v, nil
}

// SetupComplete finishes a successful setup. In one transaction it approves the
// registration, enrolls its boot records, and adopts its node and disks.
func (s *Store) SetupComplete(ctx context.Context, now time.Time, by api.Caller, serverUUID string, o api.SetupOutcome) error {
	macs, err := parseMACs(o.MACs)
	if err != nil {
		return err
	}
	return s.write(ctx, "completing a setup", now, by, func(t *tx) error {
		macs, err := t.unclaimed(serverUUID, macs)
		if err != nil {
			return err
		}
		m, err := t.load(serverUUID, macs...)
		if err != nil {
			return err
		}
		if m.had == lifecycle.NoRegistration {
			return unknownMachine(serverUUID)
		}
		macs = m.leaveOut(macs)
		m.stdout, m.stderr = o.Stdout, o.Stderr
		f := lifecycle.Facts{
			Epoch: o.Epoch == m.reg.SetupEpoch,
			Proof: m.reg.proofHash != "" && setup.ProofMatches(o.Proof, m.reg.proofHash),
		}
		next, changed, err := m.raise(lifecycle.SetupComplete, f)
		if err != nil || !changed {
			return err
		}
		return t.join(m, next, lifecycle.SetupComplete, macs, o.Log)
	})
}

// leaveOut drops the NICs of another machine that uses the same UUID. A NIC that was
// seen booting, but that the machine did not report, counts as its own only if the
// firmware sent the machine's serial number too.
func (m *machine) leaveOut(macs []string) []string {
	foreign := func(b *record) bool {
		if b.ServerUUID == m.uuid || slices.Contains(m.reg.MACs, b.MAC) {
			return false
		}
		noted := slices.ContainsFunc(m.reg.Conflicts, func(c api.Conflict) bool { return c.MAC == b.MAC })
		return noted || m.reg.Serial != "" && !strings.EqualFold(b.ServiceTag, m.reg.Serial)
	}
	var others []string
	for _, b := range m.boots {
		if foreign(b) {
			others = append(others, b.MAC)
		}
	}
	m.boots = slices.DeleteFunc(m.boots, foreign)
	return slices.DeleteFunc(slices.Clone(macs), func(mac string) bool { return slices.Contains(others, mac) })
}

var machineByMAC = define("registrations/other-by-mac", `
SELECT server_uuid FROM registrations WHERE server_uuid <> $1 AND macs LIKE $2 LIMIT 1`)

// unclaimed drops the NICs that another machine has reported as its own. The UUID in a
// boot request is untrusted: anyone on the segment could combine one machine's MAC with
// another's UUID and so bind the record to the wrong machine.
func (t *tx) unclaimed(uuid string, macs []string) ([]string, error) {
	var left []string
	for _, mac := range macs {
		var other string
		found, err := t.get(machineByMAC, []any{uuid, `%"` + mac + `"%`}, &other)
		if err != nil {
			return nil, err
		}
		if !found {
			left = append(left, mac)
		}
	}
	return left, nil
}

func parseMACs(macs []string) ([]string, error) {
	var canonical []string
	for _, m := range macs {
		c, err := api.ParseMAC(m)
		if errors.Is(err, api.ErrNotNICAddress) {
			continue // a NIC that has no address yet
		}
		if err != nil {
			return nil, api.Invalid("macs", "%v", err)
		}
		canonical = append(canonical, c)
	}
	return canonical, nil
}

// join saves the end of a successful setup. It is the only place where that updates
// boot records, node and disks.
func (t *tx) join(m *machine, next lifecycle.State, e api.Event, macs []string, log string) error {
	old := m.look()
	var enrolled []string
	for i, b := range m.boots {
		if old.Boots[i].State != next.Boots[i].State {
			enrolled = append(enrolled, b.MAC)
		}
	}
	for _, mac := range macs {
		if i := m.boot(mac); i >= 0 && next.Boots[i].Bound == lifecycle.BoundHere {
			m.reg.addMAC(mac)
		}
	}
	m.reg.LastSeen = t.now
	d := detail{"from": m.had, "to": next.Registration, "operation_id": m.reg.OperationID, "setup_epoch": m.reg.SetupEpoch,
		"api_key": m.reg.BoundKeyID, "enrolled": enrolled, "assigned_pi": m.reg.AssignedImage}
	if log != "" {
		d["log"] = tail(log, 4096)
	}
	seq, err := t.record(string(e), subject(m.uuid), d)
	if err != nil {
		return err
	}
	return t.save(m, next, seq)
}

// tail returns at most the last n bytes of a script's output, redacted and without the
// lines that carry the proof.
func tail(log string, n int) string {
	var lines []string
	for _, l := range strings.Split(strings.ToValidUTF8(log, "\ufffd"), "\n") {
		if _, _, is := setup.ParseSentinel(l); !is {
			lines = append(lines, l)
		}
	}
	log = strings.Join(lines, "\n")
	if len(log) > n {
		log = strings.ToValidUTF8(log[len(log)-n:], "")
	}
	return strings.ReplaceAll(inventory.RedactLine(log), "\x00", "\ufffd")
}

// SetupFailed ends a failed setup. The registration returns to awaiting_setup and its
// keys are revoked.
func (s *Store) SetupFailed(ctx context.Context, now time.Time, by api.Caller, serverUUID string, o api.SetupOutcome) error {
	reason := setup.CutReason(inventory.RedactLine(o.Reason))
	if reason == "" {
		reason = "the setup failed and gave no reason"
	}
	return s.write(ctx, "recording a failed setup", now, by, func(t *tx) error {
		m, err := t.load(serverUUID)
		if err != nil {
			return err
		}
		if m.had == lifecycle.NoRegistration {
			return unknownMachine(serverUUID)
		}
		m.stdout, m.stderr = o.Stdout, o.Stderr
		return t.end(m, lifecycle.SetupFailed, lifecycle.Facts{Epoch: o.Epoch == m.reg.SetupEpoch}, reason)
	})
}

// Refresh processes a report from an installed machine, authenticated with its agent
// key. It can also complete a setup, if the booter's report of success has not arrived.
func (s *Store) Refresh(ctx context.Context, now time.Time, by api.Caller, q api.RefreshRequest) (api.Registration, error) {
	var what said
	var err error
	if len(q.Sysinfo) > 0 {
		if _, what, err = read(by.ServerUUID, q.Sysinfo); err != nil {
			return api.Registration{}, err
		}
	}
	if q.Hostname != "" && !api.ValidHostname(q.Hostname) {
		return api.Registration{}, api.Invalid("hostname", "%.64q is not an RFC 1123 label", q.Hostname)
	}
	var found api.Registration
	err = s.write(ctx, "refreshing", now, by, func(t *tx) error {
		m, err := t.load(by.ServerUUID, what.facts.MACs...)
		if err != nil {
			return err
		}
		if m.had == lifecycle.NoRegistration || m.reg.BoundKeyID != by.KeyID || m.reg.credential != lifecycle.Live {
			return unauthenticated() // revoked since the request was authenticated
		}
		if err := t.refresh(m, q, what); err != nil {
			return err
		}
		found = m.reg.Registration
		return nil
	})
	return found, err
}

func (t *tx) refresh(m *machine, q api.RefreshRequest, what said) error {
	if err := t.odd(m, &what); err != nil {
		return err
	}
	next, changed, err := m.raise(lifecycle.Refresh, lifecycle.Facts{Epoch: q.Epoch == m.reg.SetupEpoch})
	if err != nil {
		return err
	}
	r := m.reg
	if len(what.redacted) > 0 {
		r.take(what)
	}
	if q.Hostname != "" {
		r.Hostname = q.Hostname
	}
	if len(q.Disks) > 0 {
		r.Disks = q.Disks
	}
	r.RefreshedAt, r.LastSeen, r.hostVersion = &t.now, t.now, q.Version
	if changed {
		err = t.join(m, next, lifecycle.Refresh, nil, "")
	} else {
		var seq int64
		if seq, err = t.record(string(lifecycle.Refresh), subject(m.uuid), detail{"version": q.Version}); err == nil {
			err = t.save(m, next, seq)
		}
	}
	if err != nil {
		return err
	}
	if err := t.keepSysinfo(m, what); err != nil {
		return err
	}
	if err := t.keepForeign(m, inventory.HardwareOf(what.facts)); err != nil {
		return err
	}
	return t.confirm(m, len(what.redacted) > 0)
}

// confirm puts an initializing node into service once its inventory has arrived, unless
// the target must allow that first.
func (t *tx) confirm(m *machine, arrived bool) error {
	if m.node.State != api.NodeInitializing {
		return nil
	}
	if of, err := t.s.shares(t); err != nil || !of(m.node.ID).ripe(m.node, lifecycle.Confirm) {
		return err
	}
	next, changed, err := m.raise(lifecycle.Confirm, lifecycle.Facts{Inventory: arrived})
	if api.IsCode(err, api.CodeConflict) || err == nil && !changed {
		return nil // not ready yet, or already confirmed
	}
	if err != nil {
		return err
	}
	seq, err := t.record(string(lifecycle.Confirm), "node/"+m.node.ID, detail{"server_uuid": m.uuid, "from": m.node.State, "to": next.NodeState})
	if err != nil {
		return err
	}
	return t.save(m, next, seq)
}
