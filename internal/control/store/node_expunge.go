package store

import (
	"cmp"
	"encoding/json"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/domain/lifecycle"
)

const selectTombstones = `SELECT server_uuid, at, set_by AS "by", reason, seq FROM tombstones`

var (
	getTombstoneQuery = db.Define("tombstones/get", `
SELECT node_id, at, set_by AS "by", reason, seq
FROM tombstones
WHERE server_uuid = $1`)
	allTombstonesQuery = db.Define("tombstones/list", selectTombstones)
	tombstonesQuery    = db.DefineLookup("tombstones/some", selectTombstones+` WHERE server_uuid IN %s`)
	addTombstoneQuery  = db.Define("tombstones/add", `INSERT INTO tombstones (server_uuid, node_id, at, set_by, reason, seq) VALUES ($1, $2, $3, $4, $5, $6)`)
	dropTombstoneQuery = db.Define("tombstones/drop", `DELETE FROM tombstones WHERE server_uuid = $1`)

	recordRevokedKeyQuery = db.Define("revoked-keys/add", `
INSERT INTO revoked_keys (id, secret_hash, server_uuid, revoked_at, expunged, node_id)
SELECT id, secret_hash, server_uuid, $2, FALSE, $3 FROM api_keys WHERE server_uuid = $1 AND server_uuid <> '' AND scope = 'agent'`)
	markKeysExpungedQuery = db.Define("revoked-keys/expunge", `UPDATE revoked_keys SET expunged = TRUE WHERE server_uuid = $1`)
	dropRevokedKeysQuery  = db.Define("revoked-keys/prune", `DELETE FROM revoked_keys WHERE server_uuid = $1 AND NOT expunged`)
	booterPositionsQuery  = db.Define("booters/followed", `SELECT name, feed_seq, last_seen FROM booters WHERE document <> '' ORDER BY name`)
)

// Tombstone prevents an expunged machine from enrolling again.
type Tombstone struct {
	api.Expunged
	NodeID string
}

// FindTombstone returns a machine's tombstone, or nil.
func FindTombstone(from db.Querier, uuid string) (*Tombstone, error) {
	return db.OrNil(db.Get[Tombstone](from, getTombstoneQuery, uuid))
}

// tombstones holds tombstones by machine UUID.
type tombstones map[string]*api.Expunged

// add scans a row of selectTombstones, and stores the tombstone in the map.
func (all tombstones) add(scan db.Scan) error {
	var uuid string
	x := new(api.Expunged)
	err := scan(&uuid, db.Fields(x))
	all[uuid] = x
	return err
}

// ValidateReason requires one printable line of at most api.MaxReasonBytes.
func ValidateReason(reason string) error {
	if strings.TrimSpace(reason) == "" {
		return api.Invalid("reason", "a reason is required; it is recorded and shown later")
	}
	if len(reason) > api.MaxReasonBytes || !api.Printable(reason) {
		return api.Invalid("reason", "a reason must be one line of at most %d bytes", api.MaxReasonBytes)
	}
	return nil
}

// CheckConfirmation checks an operator's confirmation against the machine's serial number or
// UUID.
func (m *Machine) CheckConfirmation(confirmation string) error {
	want, label := m.Registration.Serial, "serial number"
	if want == "" {
		want, label = m.UUID, "UUID"
	}
	if confirmation != want && confirmation != m.UUID {
		return api.Invalid("confirm", "this is not the %s of machine %s", label, m.UUID)
	}
	return nil
}

// saveTombstone adds or removes the record that keeps an expunged machine from enrolling (its
// tombstone), to match the machine's next lifecycle state.
func (t *Tx) saveTombstone(m *Machine, next lifecycle.State, seq int64) error {
	switch {
	case next.Tombstone == lifecycle.Tombstoned && m.Tombstone == nil:
		m.Tombstone = &Tombstone{api.Expunged{At: t.Now, By: t.Caller.String(), Reason: m.ExpungeReason, Seq: seq}, m.Node.ID}
		_, err := t.Exec(addTombstoneQuery, m.UUID, m.Node.ID, t.Now, t.Caller.String(), m.ExpungeReason, seq)
		return err
	case next.Tombstone == lifecycle.NoTombstone && m.Tombstone != nil:
		m.Tombstone = nil
		return t.UpdateOne(dropTombstoneQuery, m.UUID)
	}
	return nil
}

// Readmit removes a machine's tombstone, whether or not it still has a registration.
// Its revoked keys stay revoked.
func (t *Tx) Readmit(m *Machine) error {
	next, changed, err := m.Transition(lifecycle.Readmit, lifecycle.Facts{})
	if err != nil {
		return err
	}
	if !changed {
		return nil
	}
	seq, err := t.Audit(string(lifecycle.Readmit), RegistrationSubject(m.UUID), db.Detail{"expunged_at": m.Tombstone.At, "expunged_by": m.Tombstone.By})
	if err != nil {
		return err
	}
	if err := t.cancelFencingPowerOff(m.UUID); err != nil {
		return err
	}
	return t.SaveMachine(m, next, seq)
}

// BooterConfirmations reports, for each booter, whether it has received all changes up to the one
// with the sequence number seq.
func (s *Store) BooterConfirmations(from db.Querier, seq int64) ([]api.BooterConfirmation, error) {
	return db.OrEmpty(db.Collect(from, booterPositionsQuery, nil, func(scan db.Scan) (c api.BooterConfirmation, err error) {
		var followed int64
		if err := scan(&c.Booter, &followed, &c.LastSeen); err != nil {
			return c, err
		}
		// This replica may know that the booter has read further, and not have stored that yet.
		if p, ok := s.Seen.BooterPosition(c.Booter); ok && (p.Seq > followed || p.At.After(*c.LastSeen)) {
			followed, c.LastSeen = p.Seq, &p.At
		}
		c.Confirmed = followed >= seq
		return c, nil
	}))
}

// CheckRepeatedExpunge answers a request to expunge a node or disk that is already expunged, given as
// its audit subject. It returns nil if the reason is the same as the first time, since the first
// response may have been lost. A different reason would not be stored, so it returns a conflict that
// says who expunged first. It also returns a conflict if a factory reset or deletion removed the node
// or disk instead, because the caller must not assume that the machine is barred from enrolling.
func CheckRepeatedExpunge(t *Tx, e api.Event, subject, reason string) error {
	var at time.Time
	var by, text string
	found, err := t.Get(db.LastAuditEntryQuery, []any{subject, string(e)}, &at, &by, &text)
	if err != nil {
		return err
	}
	label := strings.Replace(subject, "/", " ", 1)
	if !found {
		p := api.Problemf(api.CodeConflict, "%s was removed with its node or registration, without being expunged; "+
			"nothing was changed, and its machine is not locked out; if the machine returns, expunge its new node", label)
		p.State = string(api.PolicyExpunged)
		return p
	}
	var d struct{ Reason string }
	if err := json.Unmarshal([]byte(text), &d); err != nil {
		return err
	}
	if d.Reason == reason {
		return nil
	}
	p := api.Problemf(api.CodeConflict, "%s was already expunged at %s by %s, for this reason: %s; nothing was changed",
		label, at.Format(time.RFC3339), by, cmp.Or(d.Reason, "none was given"))
	p.State = string(api.PolicyExpunged)
	return p
}
