package store

import (
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/db"
)

var (
	newestDeclarationQuery = db.Define("declarations/newest", `
SELECT generation, declared_at, declared_by, digest, sealed FROM declarations WHERE node_id = $1 ORDER BY generation DESC LIMIT 1`)
	LatestGenerationQuery = db.Define("declarations/generation", `
SELECT generation FROM declarations WHERE node_id = $1 ORDER BY generation DESC LIMIT 1`)
	addDeclarationQuery = db.Define("declarations/add", `
INSERT INTO declarations (node_id, generation, declared_at, declared_by, digest, sealed) VALUES ($1, $2, $3, $4, $5, $6)`)
	pruneDeclarationsQuery = db.Define("declarations/prune", `DELETE FROM declarations WHERE node_id = $1 AND generation <= $2`)
)

// ActionDeclare is the audit action for declaring a node.
const ActionDeclare = "declare"

// MaxDeclarations is the number of declarations retained per node, for
// troubleshooting.
const MaxDeclarations = 10

// DeclarationRow is a row of the declarations table.
type DeclarationRow struct {
	api.NodeDeclaration
	Digest []byte
}

func declarationOwner(nodeID string, generation int64) string {
	return fmt.Sprintf("declaration %s %d", nodeID, generation)
}

// ErrUndecryptable marks a declaration that was encrypted with a lost master key. Its
// generation is still known, so it can be replaced.
var ErrUndecryptable = errors.New("cannot decrypt the declaration")

// FindDeclaration returns a node's latest declaration. The generation is 0 if there is
// none.
func (s *Store) FindDeclaration(from db.Querier, nodeID string) (d DeclarationRow, err error) {
	var at int64
	var sealed []byte
	d.NodeID = nodeID
	found, err := from.Get(newestDeclarationQuery, []any{nodeID}, &d.Generation, &at, &d.DeclaredBy, &d.Digest, &sealed)
	if err != nil || !found {
		return d, err
	}
	d.DeclaredAt = db.FromMicros(at)
	text, err := s.Vault.Open(sealed, declarationOwner(nodeID, d.Generation))
	if err != nil {
		d.Digest = nil // never compares equal to a new declaration
		return d, errors.Join(ErrUndecryptable, api.Problemf(api.CodeConflict, "declaration %d of node %s was sealed with another master key, and the agent keeps its current declaration; declare the node again, or add a new version of one of its modules", d.Generation, api.ShortID(nodeID)))
	}
	err = json.Unmarshal(text, &d.Declaration)
	d.Declaration.Generation = d.Generation
	return d, err
}

// PutDeclaration stores d as the generation after last. text is d's JSON encoding
// without a generation.
func (t *Tx) PutDeclaration(nodeID string, last int64, d resource.Declaration, text []byte) (out api.NodeDeclaration, err error) {
	next, err := t.NextGeneration(nodeID, last)
	if err != nil {
		return out, err
	}
	nonce, err := t.Store.RandomBytes(t.Store.Vault.NonceSize())
	if err != nil {
		return out, err
	}
	sum := sha256.Sum256(text)
	out = api.NodeDeclaration{NodeID: nodeID, Generation: next, DeclaredAt: t.Now, DeclaredBy: t.Caller.String(), Declaration: d}
	out.Declaration.Generation = next
	if _, err := t.Exec(addDeclarationQuery, nodeID, next, db.Micros(t.Now), out.DeclaredBy, sum[:], t.Store.Vault.Seal(nonce, text, declarationOwner(nodeID, next))); err != nil {
		return out, err
	}
	if _, err := t.Exec(pruneDeclarationsQuery, nodeID, next-MaxDeclarations); err != nil {
		return out, err
	}
	if err := t.saveSecretUses(nodeID, &d); err != nil {
		return out, err
	}
	_, err = t.Audit(ActionDeclare, NodeSubject(nodeID), declarationDetail(d, next, sum[:]))
	return out, err
}

// CheckNodeActive returns an error if the machine's node is expunged or decommissioned, and so can
// no longer be configured.
func (m *Machine) CheckNodeActive() error {
	state, next := string(m.Node.State), "enroll its machine again to create a new node"
	switch {
	case m.Node.Policy == api.PolicyExpunged && (m.Tombstone != nil || m.Node.State != api.NodeDecommissioned):
		state, next = string(m.Node.Policy), "readmit its machine first, which creates a new node"
	case m.StoredState == api.AwaitingSetup && m.Node.State == api.NodeDecommissioned:
		next = "its machine awaits setup as a new node; restart it with its power switch or BMC"
	case m.Node.State != api.NodeDecommissioned:
		return nil
	}
	p := api.Problemf(api.CodeConflict, "node %s is %s and can no longer be configured; %s", m.Node.Title(), state, next)
	p.State = state
	return p
}

// NextGeneration returns a declaration generation above any that the agent may have
// received. A database restored from backup may lack the most recent declarations, so
// the agent's reports count too.
func (t *Tx) NextGeneration(nodeID string, last int64) (int64, error) {
	var current, reported int64
	if _, err := t.Get(agentGenerationQuery, []any{nodeID}, &current); err != nil {
		return 0, err
	}
	_, err := t.Get(reportedGenerationQuery, []any{nodeID}, &reported)
	return max(last, current, reported) + 1, err
}

// declarationDetail returns a declaration's audit detail: counts and a digest, but no
// content.
func declarationDetail(d resource.Declaration, generation int64, sum []byte) db.Detail {
	kinds := map[resource.Kind]int{}
	for i := range d.Resources {
		kinds[d.Resources[i].Kind()]++
	}
	detail := db.Detail{"generation": generation, "resources": kinds, "digest": "sha256:" + hex.EncodeToString(sum)}
	if d.Confirm != "" {
		detail["confirm"] = d.Confirm
	}
	return detail
}

// AmendDeclaration publishes a new generation of a node's declaration after a change to
// its secrets, database credentials or pool members. If the target blueprint has an
// undelivered generation for the node, it does nothing and the changes arrive with that
// generation. Using up that number would prevent the planned declaration from being
// delivered.
func (t *Tx) AmendDeclaration(n api.Node, last int64, d resource.Declaration, text []byte) error {
	shareOf, err := t.Store.TargetShares(t)
	if err != nil {
		return err
	}
	if share := shareOf(n.ID).share; share != nil && !n.Manual && share.Generation > last {
		return nil
	}
	_, err = t.PutDeclaration(n.ID, last, d, text)
	return err
}
