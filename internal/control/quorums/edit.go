package quorums

import (
	"crypto/ed25519"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/membership"
)

// The audit actions that this package defines. Package membership defines the other actions on quorums.
const (
	actionSetPolicy   = "set_quorum_policy"
	actionAnnounce    = "announce_member"
	actionUpdatePeers = "update_peers"
)

var (
	addQuorumQuery = db.Define("quorums/add", `
INSERT INTO quorums (name, label_value, record, version, closed, restored, due, rev) VALUES ($1, $2, $3, $4, FALSE, $5, TRUE, 1)
ON CONFLICT (name) DO NOTHING`)
	setQuorumQuery = db.Define("quorums/set", `
UPDATE quorums SET label_value = $3, record = $4, version = $5, closed = $6, restored = $7, due = $8, rev = rev + 1
WHERE name = $1 AND rev = $2`)
	dropQuorumQuery = db.Define("quorums/drop", `DELETE FROM quorums WHERE name = $1 AND rev = $2`)
	assignQuery     = db.Define("quorum-members/assign", `
INSERT INTO quorum_members (node_id, quorum, standing, report) VALUES ($1, $2, $3, '')
ON CONFLICT (node_id) DO UPDATE SET quorum = $2, standing = $3`)
	openNamesQuery = db.Define("quorums/open-names", `SELECT name FROM quorums WHERE NOT closed ORDER BY name`)
	// byLabelQuery selects the quorums for a label value that are not closed. Those marked as restored
	// come last. That mark is also on a quorum that is in the database only because a node has
	// presented the quorum's certificate.
	byLabelQuery = db.Define("quorums/by-label", `SELECT name FROM quorums WHERE label_value = $1 AND NOT closed ORDER BY restored, name`)
	existsQuery  = db.Define("quorums/exists", `SELECT 1 FROM quorums WHERE name = $1`)
)

// An edit is a quorum that is being changed in memory, together with its state as it was read.
type edit struct {
	membership.Stepper
	row       *Quorum
	before    membership.Record
	standings []membership.Standing // the Standing field of each of Nodes before the edit
}

// beginEdit loads a quorum with all the facts that package membership needs to change it. It returns nil if
// there is no such quorum.
func (s *Service) beginEdit(from db.Querier, now time.Time, name string) (*edit, error) {
	q, err := FindQuorum(from, name)
	if err != nil {
		return nil, err
	}
	if q == nil {
		return nil, nil
	}
	e := &edit{row: q, before: q.Record, Stepper: membership.Stepper{
		Quorum: &q.Quorum,
		Now:    now,
		Sign:   func(statement []byte) []byte { return ed25519.Sign(s.QuorumKey, statement) },
		Verify: s.verify,
	}}
	for i := range q.Nodes {
		n := &q.Nodes[i]
		e.standings = append(e.standings, n.Standing)
		if n.ReadyToLeave, err = s.IsReadyToLeave(from, &n.Node); err != nil {
			return nil, err
		}
	}
	if e.Policy, err = store.FindQuorumPolicy(from); err != nil {
		return nil, err
	}
	return e, LinkNodes(from, q.Nodes, s.MarkConnected)
}

func (s *Service) publicKey() ed25519.PublicKey { return s.QuorumKey.Public().(ed25519.PublicKey) }

func (s *Service) verify(statement, signature []byte) bool {
	return ed25519.Verify(s.publicKey(), statement, signature)
}

// encode returns a quorum's record as JSON, and a version string. The version is a hash of the parts of
// the record that are sent to the members, so it changes when they must fetch a new assignment.
func encode(r *membership.Record) (text, version string) {
	all, _ := json.Marshal(r) // a record has no type that can fail to encode
	sent, _ := json.Marshal([]any{r.Group.Instruction(), r.Peers})
	sum := sha256.Sum256(sent)
	return string(all), hex.EncodeToString(sum[:12])
}

// isDue reports whether the control plane must examine the quorum again for changes to make. That is
// always so after an edit that produced audit events: such an edit may have adopted a newer epoch from
// a member's certificate, which can change which nodes belong to the quorum.
func (e *edit) isDue() bool { return !e.IsSettled() || len(e.Events) > 0 }

// hasChanged reports whether save would write anything new.
func (e *edit) hasChanged() bool {
	for i := range e.Nodes {
		if n := &e.Nodes[i]; n.Standing != e.standings[i] || e.Releases(e.Policy, n) {
			return true
		}
	}
	mustBeDeleted := len(e.Nodes) == 0 && e.Group.Committed == nil
	if mustBeDeleted || len(e.Events) > 0 {
		return true
	}
	text, _ := encode(&e.Record)
	return text != e.row.Text || e.isDue() != e.row.Due || e.LabelValue != e.before.LabelValue
}

// save stores the edit, or deletes the quorum if it never formed and has no nodes left. If the quorum or one of
// its nodes has changed since it was read, the transaction starts over.
func (e *edit) save(t *store.Tx) error {
	name, assigned := e.Name(), 0
	for i := range e.Nodes {
		n := &e.Nodes[i]
		assignedTo := "" // the node leaves the quorum
		if !e.Releases(e.Policy, n) {
			assignedTo = name
			assigned++
			if n.Standing == e.standings[i] {
				continue
			}
		}
		if _, err := t.Exec(assignQuery, n.ID, assignedTo, string(n.Standing)); err != nil {
			return err
		}
	}

	text, version := encode(&e.Record)
	if len(e.Events) == 0 && version != e.row.Version {
		// The members must fetch their new assignment, and only an audit entry wakes their polls.
		e.Events = []membership.Event{{Action: actionUpdatePeers, Detail: db.Detail{"peers": len(e.Peers)}}}
	}
	for _, event := range e.Events {
		if _, err := t.Audit(event.Action, quorumSubject(name), event.Detail); err != nil {
			return err
		}
	}
	if assigned == 0 && e.Group.Committed == nil {
		return t.UpdateOne(dropQuorumQuery, name, e.row.Rev)
	}
	return t.UpdateOne(setQuorumQuery, name, e.row.Rev, e.LabelValue, text, version, e.Closed, e.Restored, e.isDue())
}

// resolve returns the name of the quorum that has ref as its name or its label value.
func resolve(from db.Querier, ref string) (string, error) {
	isName, err := from.Get(existsQuery, []any{ref}, new(int))
	if err != nil {
		return "", err
	}
	if isName {
		return ref, nil
	}
	switch names, err := db.Select[string](from, byLabelQuery, ref); {
	case err != nil:
		return "", err
	case len(names) == 0:
		return "", api.Problemf(api.CodeNotFound, "there is no quorum %.64q; see muster disk encryption status", ref)
	case len(names) > 1:
		return "", api.Problemf(api.CodeConflict, "%.64q matches the quorums %s; name one of them", ref, api.JoinList(names))
	default:
		return names[0], nil
	}
}
