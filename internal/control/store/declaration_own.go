package store

import (
	"crypto/sha256"
	"encoding/json"
	"errors"
	"slices"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/db"
)

var (
	getOwnDeclarationQuery = db.Define("own-declarations/get", `
SELECT generation, state, declared_at, declared_by, digest, sealed, fallback, verified, rollout FROM own_declarations WHERE node_id = $1`)
	activeOwnDeclarationsQuery = db.Define("own-declarations/active", `
SELECT o.node_id, o.state, o.sealed, o.fallback FROM own_declarations o
WHERE NOT EXISTS (SELECT 1 FROM nodes n WHERE n.node_id = o.node_id AND (n.state = 'decommissioned' OR n.policy = 'expunged'))`)
	putOwnDeclarationQuery = db.Define("own-declarations/put", `
INSERT INTO own_declarations (node_id, generation, state, declared_at, declared_by, digest, sealed, fallback) VALUES ($1, $2, $3, $4, $5, $6, $7, $8)
ON CONFLICT (node_id) DO UPDATE SET generation = excluded.generation, state = excluded.state, declared_at = excluded.declared_at,
 declared_by = excluded.declared_by, digest = excluded.digest, sealed = excluded.sealed, fallback = excluded.fallback`)
	setOwnGenerationQuery = db.Define("own-declarations/set-generation", `UPDATE own_declarations SET generation = $2 WHERE node_id = $1`)
	retryOwnQuery         = db.Define("own-declarations/retry", `UPDATE own_declarations SET state = 'pending' WHERE node_id = $1 AND state = 'reverted'`)
	settleOwnQuery        = db.Define("own-declarations/settle", `
UPDATE own_declarations SET state = $3 WHERE node_id = $1 AND state = 'pending' AND generation <= $2`)
)

// States of a node's own declaration, which holds the resources that an operator has declared directly
// on the node, and not through a module.
const (
	ownPending  = "pending"  // the agent has not reported on it
	ownApplied  = "applied"  // the agent has reported on it, which shows that it did not cut the node off
	OwnReverted = "reverted" // the agent has undone it; the last applied one (the fallback) is in effect
)

// OwnDeclarationRow is a row of the own_declarations table. It holds, still encrypted, the resources
// that an operator has declared directly on one node, and not through a module.
type OwnDeclarationRow struct {
	api.OwnDeclaration
	Found  bool
	Digest []byte

	nodeID, state              string
	sealed, fallback, verified []byte
	rollout                    api.Rollout // zero once the resources are verified
}

func ownDeclarationOwner(nodeID string) string { return "own declaration " + nodeID }

// FindOwnDeclaration returns the row with the resources that are declared directly on a node. If there
// is no such row, the result's Found is false.
func FindOwnDeclaration(from db.Querier, nodeID string) (o OwnDeclarationRow, err error) {
	var at int64
	o.Found, err = from.Get(getOwnDeclarationQuery, []any{nodeID},
		&o.Generation, &o.state, &at, &o.DeclaredBy, &o.Digest, &o.sealed, &o.fallback, &o.verified, db.JSON(&o.rollout))
	o.nodeID, o.DeclaredAt, o.Reverted, o.Rollout = nodeID, db.FromMicros(at), o.state == OwnReverted, o.rollout.ID
	if o.Rollout == "" && o.Reverted {
		o.verified = o.fallback
	} else if o.Rollout == "" {
		o.verified = o.sealed
	}
	return o, err
}

// FindActiveOwnDeclarations is like FindOwnDeclaration for all nodes that are neither decommissioned nor
// expunged. It returns the rows by node ID, and fills in only the fields that OpenOwnInEffect needs.
func FindActiveOwnDeclarations(from db.Querier) (map[string]OwnDeclarationRow, error) {
	all := map[string]OwnDeclarationRow{}
	err := from.Each(activeOwnDeclarationsQuery, nil, func(scan db.Scan) error {
		o := OwnDeclarationRow{Found: true}
		err := scan(&o.nodeID, &o.state, &o.sealed, &o.fallback)
		o.Reverted = o.state == OwnReverted
		all[o.nodeID] = o
		return err
	})
	return all, err
}

// OpenOwn decrypts the newest version of the resources declared directly on a node, even if the agent has
// reverted that version.
func (s *Store) OpenOwn(o OwnDeclarationRow) (resource.Declaration, error) {
	return s.openOwn(o.nodeID, o.sealed)
}

// OpenOwnInEffect decrypts the directly declared resources that a node should have now. It uses their
// newest version or, if the agent has reverted that, the last version that the agent applied.
func (s *Store) OpenOwnInEffect(o OwnDeclarationRow) (resource.Declaration, error) {
	if o.Reverted {
		return s.openOwn(o.nodeID, o.fallback)
	}
	return s.OpenOwn(o)
}

func (s *Store) openOwn(nodeID string, sealed []byte) (d resource.Declaration, err error) {
	if sealed == nil {
		return d, nil
	}
	text, err := s.Vault.Open(sealed, ownDeclarationOwner(nodeID))
	if err != nil {
		// Treating the declaration as empty would remove its resources from the machine.
		return d, errors.Join(ErrUndecryptable, api.Problemf(api.CodeInvalid,
			"the own declaration of node %s was sealed with another master key, and the agent keeps its current declaration; "+
				"declare the node again (muster machine config set)",
			api.ShortID(nodeID)))
	}
	err = json.Unmarshal(text, &d)
	return d, err
}

// normalizeOwn returns d in the form that the table own_declarations stores, and the digest of that form.
// It clears the generation, and drops the resources that add or remove pool members, which only the
// control plane may declare.
func normalizeOwn(d resource.Declaration) (resource.Declaration, []byte, error) {
	d.Generation, d.Resources = 0, withoutPoolMembership(d.Resources)
	text, err := json.Marshal(d)
	sum := sha256.Sum256(text)
	return d, sum[:], err
}

// PutOwnDeclaration replaces the resources declared directly on a node with d, and delivers them to the
// agent. prev is the node's current row. It does nothing if d is already in effect.
func (t *Tx) PutOwnDeclaration(prev OwnDeclarationRow, d resource.Declaration) error {
	id := prev.nodeID
	d, digest, err := normalizeOwn(d)
	if err != nil {
		return err
	}
	// A previous declaration that cannot be read is no error here: it counts as empty, and is replaced.
	old, err := t.Store.OpenOwnInEffect(prev)
	isReadable := err == nil
	if isReadable && !prev.Reverted && ConstantTimeEqual(prev.Digest, digest) {
		return nil
	}
	if err := t.AuditRevokedAccess(NodeSubject(id), old.Resources, d.Resources); err != nil {
		return err
	}
	// Keep the last declaration that the agent applied, in case the agent reverts the new declaration.
	var fallback any
	if prev.state == ownApplied {
		fallback = prev.sealed
	} else if prev.fallback != nil {
		fallback = prev.fallback
	}
	sealed, err := t.SealJSON(d, ownDeclarationOwner(id))
	if err != nil {
		return err
	}
	declaredAt := db.Micros(t.Now)
	// The agent uses this time to tell whether a declaration is newer than a revocation of access. The
	// time must therefore advance even if the clock was set back.
	if prev.Found {
		declaredAt = max(declaredAt, db.Micros(prev.DeclaredAt)+1)
	}
	if _, err := t.Exec(putOwnDeclarationQuery, id, 0, ownPending, declaredAt, t.Caller.String(), digest, sealed, fallback); err != nil {
		return err
	}
	if err := t.beginOwnRollout(prev, d); err != nil {
		return err
	}
	generation, err := t.AmendDeclaration(id)
	if err != nil {
		return err
	}
	if err := t.UpdateOne(setOwnGenerationQuery, id, generation); err != nil {
		return err
	}
	published, err := FindLatestGeneration(t, id)
	if err != nil {
		return err
	}
	if published >= generation {
		return nil // AmendDeclaration has published and audited the change
	}
	// The target blueprint has an undelivered generation for the node, and the change will be published
	// with it. That will be audited as the planner's action, so audit the caller's request now.
	_, err = t.Audit(ActionDeclare, NodeSubject(id), declarationDetail(d, generation))
	return err
}

// RetryOwnDeclaration delivers the resources declared directly on a node again, if the agent has reverted
// them. They keep their original DeclaredAt. With a new time, they would override the revocations of
// access that were made in between.
func (t *Tx) RetryOwnDeclaration(nodeID string) error {
	changed, err := t.Exec(retryOwnQuery, nodeID)
	if err != nil {
		return err
	}
	if changed == 0 {
		return nil
	}
	return t.RedeliverOwnDeclaration(nodeID)
}

// RedeliverOwnDeclaration gives the resources declared directly on a node a new generation, which the agent applies.
func (t *Tx) RedeliverOwnDeclaration(nodeID string) error {
	generation, err := t.AmendDeclaration(nodeID)
	if err != nil {
		return err
	}
	return t.UpdateOne(setOwnGenerationQuery, nodeID, generation)
}

// PublishWaitingOwnDeclaration publishes the resources declared directly on a node, if they are still
// waiting to be published with the target blueprint's next generation for the node. Call it when the
// delivery of that generation has failed.
func (t *Tx) PublishWaitingOwnDeclaration(nodeID string) error {
	own, err := FindOwnDeclaration(t, nodeID)
	if err != nil {
		return err
	}
	if !own.Found {
		return nil
	}
	published, err := FindLatestGeneration(t, nodeID)
	if err != nil {
		return err
	}
	if published >= own.Generation {
		return nil
	}
	if _, err = t.AmendDeclaration(nodeID); errors.Is(err, ErrUndecryptable) {
		return nil // already recorded as the delivery failure
	}
	return err
}

// SettleOwnDeclaration marks a pending change to the resources declared directly on a node as applied or
// reverted, according to the agent's report r. If newer generations were published while the agent was
// cut off, they contain the reverted change too. Another generation is then published without the change.
func (t *Tx) SettleOwnDeclaration(nodeID string, r resource.Report) error {
	revert := r.RevertOf(resource.OwnPart)
	switch {
	case revert == nil && !isRejection(r):
		_, err := t.Exec(settleOwnQuery, nodeID, r.Generation, ownApplied)
		return err
	case revert == nil || revert.Retrying: // the change was rejected or will be tried again, so it stays pending
		return nil
	}
	settled, err := t.Exec(settleOwnQuery, nodeID, revert.Generation, OwnReverted)
	if err != nil {
		return err
	}
	if settled == 0 {
		return nil // the reverted declaration is no longer pending, or has been replaced
	}
	published, err := FindLatestGeneration(t, nodeID)
	if err != nil {
		return err
	}
	if published <= r.Generation {
		return nil
	}
	if _, err := t.AmendDeclaration(nodeID); !errors.Is(err, ErrUndecryptable) {
		return err
	}
	return nil
}

// isRejection reports whether the agent rejected the whole declaration.
func isRejection(r resource.Report) bool {
	return slices.ContainsFunc(r.Lines, func(l resource.Line) bool {
		return l.Ref == resource.DeclarationRef && l.Outcome == resource.OutcomeFailed
	})
}
