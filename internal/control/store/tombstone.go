package store

import (
	"cmp"
	"context"
	"encoding/json"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/lifecycle"
)

var (
	getTombstone  = define("tombstones/get", `SELECT node_id, at, set_by, reason, seq FROM tombstones WHERE server_uuid = $1`)
	allTombstones = define("tombstones/list", `SELECT server_uuid, at, set_by, reason, seq FROM tombstones`)
	addTombstone  = define("tombstones/add", `INSERT INTO tombstones (server_uuid, node_id, at, set_by, reason, seq) VALUES ($1, $2, $3, $4, $5, $6)`)
	dropTombstone = define("tombstones/drop", `DELETE FROM tombstones WHERE server_uuid = $1`)

	buryKey = define("dead-keys/bury", `
INSERT INTO dead_keys (id, secret_hash, server_uuid, died_at, expunged)
SELECT id, secret_hash, server_uuid, $2, FALSE FROM api_keys WHERE server_uuid = $1 AND server_uuid <> '' AND scope = 'agent'`)
	expungeKeys  = define("dead-keys/expunge", `UPDATE dead_keys SET expunged = TRUE WHERE server_uuid = $1`)
	forgetKeys   = define("dead-keys/forget", `DELETE FROM dead_keys WHERE server_uuid = $1 AND NOT expunged`)
	findDeadKey  = define("dead-keys/get", `SELECT secret_hash, server_uuid, expunged FROM dead_keys WHERE id = $1`)
	bootersKnown = define("booters/followed", `SELECT name, followed, last_seen FROM booters ORDER BY name`)
	booterMoved  = define("booters/moved", `UPDATE booters SET followed = $2, last_seen = $3 WHERE name = $1`)
)

// tombstone prevents an expunged machine from enrolling again.
type tombstone struct {
	api.Expunged
	nodeID string
}

func findTombstone(from source, uuid string) (*tombstone, error) {
	var x tombstone
	var at int64
	found, err := from.get(getTombstone, []any{uuid}, &x.nodeID, &at, &x.By, &x.Reason, &x.Seq)
	if err != nil || !found {
		return nil, err
	}
	x.At = fromMicro(at)
	return &x, nil
}

// Tombstone returns the tombstone for a UUID in either byte order, or nil.
func (s *Store) Tombstone(ctx context.Context, uuid string) (*api.Expunged, error) {
	var found *api.Expunged
	err := s.read(ctx, "reading a tombstone", func(r *reading) error {
		found = nil
		for _, spelled := range []string{uuid, api.SwapUUID(uuid)} {
			x, err := findTombstone(r, spelled)
			if err != nil {
				return err
			}
			if x != nil {
				found = &x.Expunged
				return nil
			}
		}
		return nil
	})
	return found, err
}

// tombstones returns all tombstones, keyed by machine UUID. There are few.
func tombstones(from source) (map[string]*api.Expunged, error) {
	all := map[string]*api.Expunged{}
	err := from.each(allTombstones, nil, func(scan func(...any) error) error {
		var uuid string
		var at int64
		x := new(api.Expunged)
		err := scan(&uuid, &at, &x.By, &x.Reason, &x.Seq)
		x.At, all[uuid] = fromMicro(at), x
		return err
	})
	return all, err
}

// ExpungeNode permanently removes a node. In one transaction it updates the policy,
// registration, keys, boot records, disks and placements, and adds a tombstone that
// only a readmit removes.
func (s *Store) ExpungeNode(ctx context.Context, now time.Time, by api.Caller, nodeID string, x api.ExpungeRequest) (api.NodeDetail, error) {
	if err := checkReason(x.Reason); err != nil {
		return api.NodeDetail{}, err
	}
	err := s.write(ctx, "expunging a node", now, by, func(t *tx) error {
		m, err := t.onNode(nodeID)
		if err != nil {
			return err
		}
		if err := m.confirmed(x.Confirm); err != nil {
			return err
		}
		next, changed, err := m.raiseNode(lifecycle.Expunge, lifecycle.Facts{})
		if err != nil {
			return err
		}
		if !changed {
			return t.expungedAgain(lifecycle.Expunge, nodeSubject(nodeID), x.Reason)
		}
		return t.expunge(m, next, x.Reason)
	})
	if err != nil {
		return api.NodeDetail{}, err
	}
	return s.Node(ctx, nodeID)
}

// expungedAgain handles a repeated expunge. It succeeds if the reason is the same,
// since the first response may have been lost. A different reason would not be stored,
// so the caller is told who expunged first. If a factory reset or deletion ended the
// subject instead, it returns a conflict: the caller must not assume that the machine
// is locked out.
func (t *tx) expungedAgain(e api.Event, subject, reason string) error {
	var at int64
	var by, text string
	found, err := t.get(lastOfKind, []any{subject, string(e)}, &at, &by, &text)
	if err != nil {
		return err
	}
	what := strings.Replace(subject, "/", " ", 1)
	if !found {
		p := api.Problemf(api.CodeConflict, "%s was removed with its node or registration, without being expunged; nothing was changed, and its machine is not locked out; if the machine returns, expunge its new node", what)
		p.State = string(api.PolicyExpunged)
		return p
	}
	var d struct{ Reason string }
	if err := json.Unmarshal([]byte(text), &d); err != nil || d.Reason == reason {
		return err
	}
	p := api.Problemf(api.CodeConflict, "%s was already expunged at %s by %s, for this reason: %s; nothing was changed",
		what, fromMicro(at).Format(time.RFC3339), by, cmp.Or(d.Reason, "none was given"))
	p.State = string(api.PolicyExpunged)
	return p
}

func checkReason(reason string) error {
	if strings.TrimSpace(reason) == "" {
		return api.Invalid("reason", "a reason is required; it is recorded and shown later")
	}
	if len(reason) > 512 || !api.Printable(reason) {
		return api.Invalid("reason", "a reason must be one line of at most 512 bytes")
	}
	return nil
}

// confirmed checks an operator's confirmation against the machine's serial number or
// UUID.
func (m *machine) confirmed(said string) error {
	want, what := m.reg.Serial, "serial number"
	if want == "" {
		want, what = m.uuid, "UUID"
	}
	if said != want && said != m.uuid {
		return api.Invalid("confirm", "this is not the %s of machine %s", what, m.uuid)
	}
	return nil
}

func (t *tx) expunge(m *machine, next lifecycle.State, reason string) error {
	d := detail{"from": m.node.Policy, "node_id": m.node.ID, "server_uuid": m.uuid, "registration": m.had, "serial": m.reg.Serial, "reason": reason}
	if m.reg.BoundKeyID != "" {
		d["revoked_key"] = m.reg.BoundKeyID
	}
	if _, err := t.record(string(lifecycle.Expunge), nodeSubject(m.node.ID), d); err != nil {
		return err
	}
	if err := t.leave(m, api.PlacementLost); err != nil {
		return err
	}
	seq, err := t.record(string(lifecycle.Expunge), subject(m.uuid), d)
	if err != nil {
		return err
	}
	m.reason = reason
	return t.save(m, next, seq)
}

// saveTombstone adds or removes the machine's tombstone to match next.
func (t *tx) saveTombstone(m *machine, next lifecycle.State, seq int64) error {
	switch {
	case next.Tombstone == lifecycle.Tombstoned && m.tomb == nil:
		m.tomb = &tombstone{api.Expunged{At: t.now, By: t.by.String(), Reason: m.reason, Seq: seq}, m.node.ID}
		_, err := t.exec(addTombstone, m.uuid, m.node.ID, micro(t.now), t.by.String(), m.reason, seq)
		return err
	case next.Tombstone == lifecycle.NoTombstone && m.tomb != nil:
		m.tomb = nil
		return t.change(dropTombstone, m.uuid)
	}
	return nil
}

// readmit removes a machine's tombstone, whether or not it still has a registration.
// Its revoked keys stay revoked.
func (t *tx) readmit(m *machine) error {
	next, changed, err := m.raise(lifecycle.Readmit, lifecycle.Facts{})
	if err != nil || !changed {
		return err
	}
	seq, err := t.record(string(lifecycle.Readmit), subject(m.uuid), detail{"expunged_at": m.tomb.At, "expunged_by": m.tomb.By})
	if err != nil {
		return err
	}
	return t.save(m, next, seq)
}

// expunged returns the error for an unknown key. If the key, or a certificate issued
// for it, belonged to an expunged machine, the error reports that. Such a caller is not
// guessing, and should stop retrying.
func expunged(r source, id string, given []byte) error {
	var hash []byte
	var uuid string
	var gone bool
	found, err := r.get(findDeadKey, []any{id}, &hash, &uuid, &gone)
	if err != nil {
		return err
	}
	if given != nil && !equal(hash, given) || !found || !gone {
		return unauthenticated()
	}
	p := api.Problemf(api.CodeGone, "machine %s was expunged from the fleet, and this key is permanently revoked; after an operator readmits the machine, register it again without the key", uuid)
	p.Type = api.TypeExpunged
	return p
}

// Followed records a booter's feed position in memory. A periodic flush writes it to
// the database.
func (s *Store) Followed(now time.Time, booter string, seq int64) { s.seen.booter(booter, seq, now) }

// confirmations reports, for each booter, whether it has followed the feed up to seq.
func (s *Store) confirmations(from source, seq int64) ([]api.BooterConfirmation, error) {
	cs := []api.BooterConfirmation{}
	err := from.each(bootersKnown, nil, func(scan func(...any) error) error {
		var name string
		var at, last int64
		if err := scan(&name, &at, &last); err != nil {
			return err
		}
		seen := fromMicro(last)
		if p, ok := s.seen.position(name); ok && (p.seq > at || p.at.After(seen)) {
			at, seen = p.seq, p.at
		}
		cs = append(cs, api.BooterConfirmation{Booter: name, Confirmed: at >= seq, LastSeen: &seen})
		return nil
	})
	return cs, err
}
