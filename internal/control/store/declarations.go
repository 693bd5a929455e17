package store

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
)

var (
	newestDeclaration = define("declarations/newest", `
SELECT generation, declared_at, declared_by, digest, sealed FROM declarations WHERE node_id = $1 ORDER BY generation DESC LIMIT 1`)
	newestGeneration = define("declarations/generation", `
SELECT generation FROM declarations WHERE node_id = $1 ORDER BY generation DESC LIMIT 1`)
	addDeclaration = define("declarations/add", `
INSERT INTO declarations (node_id, generation, declared_at, declared_by, digest, sealed) VALUES ($1, $2, $3, $4, $5, $6)`)
	setByHand       = define("nodes/by-hand", `UPDATE nodes SET by_hand = $2 WHERE node_id = $1`)
	oldDeclarations = define("declarations/forget", `DELETE FROM declarations WHERE node_id = $1 AND generation <= $2`)
)

// Audit actions for declaring a node and for returning it to the planner.
const (
	ActionDeclare  = "declare"
	ActionHandOver = "hand_over"
)

// declarationsKept is the number of declarations retained per node, for
// troubleshooting.
const declarationsKept = 10

// declared is a row of the declarations table.
type declared struct {
	api.NodeDeclaration
	digest []byte
}

func declarationOwner(nodeID string, generation int64) string {
	return fmt.Sprintf("declaration %s %d", nodeID, generation)
}

// errSealed marks a declaration that was encrypted with a lost master key. Its
// generation is still known, so it can be replaced.
var errSealed = errors.New("cannot decrypt the declaration")

// findDeclaration returns a node's latest declaration. The generation is 0 if there is
// none.
func (s *Store) findDeclaration(from source, nodeID string) (d declared, err error) {
	var at int64
	var sealed []byte
	d.NodeID = nodeID
	found, err := from.get(newestDeclaration, []any{nodeID}, &d.Generation, &at, &d.DeclaredBy, &d.digest, &sealed)
	if err != nil || !found {
		return d, err
	}
	d.DeclaredAt = fromMicro(at)
	text, err := s.vault.open(sealed, declarationOwner(nodeID, d.Generation))
	if err != nil {
		d.digest = nil // never compares equal to a new declaration
		return d, errors.Join(errSealed, api.Problemf(api.CodeConflict, "declaration %d of node %s was sealed with another master key, and the agent keeps its current declaration; declare the node again, or add a new version of one of its modules", d.Generation, api.ShortID(nodeID)))
	}
	err = json.Unmarshal(text, &d.Declaration)
	d.Declaration.Generation = d.Generation
	return d, err
}

// Declare stores a manual declaration for a node. An unchanged declaration does not
// create a generation, unless the agent has reverted it. If d has a generation, it must
// equal the current one.
func (s *Store) Declare(ctx context.Context, now time.Time, by api.Caller, nodeID string, d resource.Declaration) (api.NodeDeclaration, error) {
	seen := d.Generation
	var out api.NodeDeclaration
	err := s.write(ctx, "declaring a node", now, by, func(t *tx) error {
		m, err := t.onNode(nodeID)
		if err != nil {
			return err
		}
		if err := m.over(); err != nil {
			return err
		}
		if err := t.retiring(m.node); err != nil {
			return err
		}
		if err := t.declaredByBlueprint(nodeID); err != nil {
			return err
		}
		was, err := s.findDeclaration(t, nodeID)
		if err != nil && !errors.Is(err, errSealed) {
			return err
		}
		if seen != 0 && seen != was.Generation {
			return api.Problemf(api.CodeConflict, "node %s is at generation %d, but this declaration is based on %d; review the newer one (muster node declaration %s), then declare again", m.node.Title(), was.Generation, seen, api.ShortID(nodeID))
		}
		if err := secretsThere(t, d.Secrets()); err != nil {
			return err
		}
		d, text, err := s.whole(t, nodeID, d)
		if err != nil {
			return err
		}
		said, err := findReport(t, nodeID, newestReport)
		if err != nil {
			return err
		}
		sum := sha256.Sum256(text)
		if was.Generation > 0 && equal(was.digest, sum[:]) && m.node.Manual && said.report.TakenBack != was.Generation {
			out = was.NodeDeclaration
			return nil
		}
		if _, err := t.exec(setByHand, nodeID, true); err != nil {
			return err
		}
		out, err = t.putDeclaration(nodeID, was.Generation, d, text)
		return err
	})
	return out, err
}

// declaredByBlueprint rejects a manual declaration for a node that has placements in
// the target.
func (t *tx) declaredByBlueprint(nodeID string) error {
	live := 0
	if _, err := t.get(liveOnNode, []any{nodeID}, &live); err != nil || live == 0 {
		return err
	}
	return api.Problemf(api.CodeConflict, "node %s has %s (muster placement ls --node %s) and is managed by the blueprint; to configure this node alone, pin a module to it (place: {pinned: [%s]}; muster module add --help)", titleOf(t, nodeID), api.Count(live, "placement"), api.ShortID(nodeID), nodeID)
}

// HandOver returns a manually managed node to the planner.
func (s *Store) HandOver(ctx context.Context, now time.Time, by api.Caller, nodeID string) (n api.Node, err error) {
	err = s.write(ctx, "handing a node over to the planner", now, by, func(t *tx) error {
		m, err := t.onNode(nodeID)
		if err != nil {
			return err
		}
		if err := m.over(); err != nil {
			return err
		}
		if n = m.node; !n.Manual {
			return nil
		}
		n.Manual = false
		if err := t.change(setByHand, nodeID, false); err != nil {
			return err
		}
		_, err = t.record(ActionHandOver, nodeSubject(nodeID), nil)
		return err
	})
	return n, err
}

// putDeclaration stores d as the generation after last. text is d's JSON encoding
// without a generation.
func (t *tx) putDeclaration(nodeID string, last int64, d resource.Declaration, text []byte) (out api.NodeDeclaration, err error) {
	next, err := t.nextGeneration(nodeID, last)
	if err != nil {
		return out, err
	}
	nonce, err := t.s.random(t.s.vault.seals.NonceSize())
	if err != nil {
		return out, err
	}
	sum := sha256.Sum256(text)
	out = api.NodeDeclaration{NodeID: nodeID, Generation: next, DeclaredAt: t.now, DeclaredBy: t.by.String(), Declaration: d}
	out.Declaration.Generation = next
	if _, err := t.exec(addDeclaration, nodeID, next, micro(t.now), out.DeclaredBy, sum[:], t.s.vault.seal(nonce, text, declarationOwner(nodeID, next))); err != nil {
		return out, err
	}
	if _, err := t.exec(oldDeclarations, nodeID, next-declarationsKept); err != nil {
		return out, err
	}
	if err := t.useSecrets(nodeID, d.Secrets()); err != nil {
		return out, err
	}
	_, err = t.record(ActionDeclare, nodeSubject(nodeID), declaredDetail(d, next, sum[:]))
	return out, err
}

// over returns an error if the machine's node is expunged or decommissioned, and so can
// no longer be configured.
func (m *machine) over() error {
	state, next := string(m.node.State), "enroll its machine again to create a new node"
	switch {
	case m.node.Policy == api.PolicyExpunged && (m.tomb != nil || m.node.State != api.NodeDecommissioned):
		state, next = string(m.node.Policy), "readmit its machine first, which creates a new node"
	case m.had == api.AwaitingSetup && m.node.State == api.NodeDecommissioned:
		next = "its machine awaits setup as a new node; restart it with its power switch or BMC"
	case m.node.State != api.NodeDecommissioned:
		return nil
	}
	p := api.Problemf(api.CodeConflict, "node %s is %s and can no longer be configured; %s", m.node.Title(), state, next)
	p.State = state
	return p
}

// nextGeneration returns a generation above any that the agent may have received. A
// database restored from backup may lack the most recent declarations, so the agent's
// reports count too.
func (t *tx) nextGeneration(nodeID string, last int64) (int64, error) {
	var held, reported int64
	if _, err := t.get(heldGeneration, []any{nodeID}, &held); err != nil {
		return 0, err
	}
	_, err := t.get(reportedGeneration, []any{nodeID}, &reported)
	return max(last, held, reported) + 1, err
}

// declaredDetail returns a declaration's audit detail: counts and a digest, but no
// content.
func declaredDetail(d resource.Declaration, generation int64, sum []byte) detail {
	kinds := map[resource.Kind]int{}
	for i := range d.Resources {
		kinds[d.Resources[i].Kind()]++
	}
	said := detail{"generation": generation, "resources": kinds, "digest": "sha256:" + hex.EncodeToString(sum)}
	if d.Confirm != "" {
		said["confirm"] = d.Confirm
	}
	return said
}

// Declaration returns a node's latest declaration, including sensitive values.
func (s *Store) Declaration(ctx context.Context, nodeID string) (api.NodeDeclaration, error) {
	var d declared
	err := s.read(ctx, "reading a declaration", func(r *reading) error {
		n, err := nodeOf(r, nodeID)
		if err != nil {
			return err
		}
		d, err = s.findDeclaration(r, nodeID)
		if err == nil && d.Generation == 0 {
			err = api.Problemf(api.CodeNotFound, "node %s has no declaration yet", n.Title())
		}
		return err
	})
	return d.NodeDeclaration, err
}

// News holds the updates that a node's agent has not received yet.
type News struct {
	Generation int64                 // generation of the latest declaration, or 0
	Newer      *resource.Declaration // set if newer than the agent's current generation
	Orders     []api.NodeCommand     // commands waiting for the agent
}

// News returns the pending updates for a node, given its agent's current generation.
func (s *Store) News(ctx context.Context, nodeID string, holds int64) (n News, err error) {
	err = s.read(ctx, "reading a node's pending updates", func(r *reading) (err error) {
		n = News{}
		if n.Orders, err = findOrders(r, ordersDue, nodeID); err != nil {
			return err
		}
		if _, err := r.get(newestGeneration, []any{nodeID}, &n.Generation); err != nil || n.Generation <= holds {
			return err
		}
		d, err := s.findDeclaration(r, nodeID)
		if err == nil {
			err = s.addGrants(r, nodeID, &d.Declaration)
		}
		if err == nil {
			err = s.addSecrets(r, &d.Declaration)
		}
		n.Generation, n.Newer = d.Generation, &d.Declaration
		return err
	})
	return n, err
}

// amend publishes a new generation for changes that originate in the store: secrets,
// grants and pool members. If the target has an undelivered generation for the node, it
// does nothing and the changes arrive with that generation. Using up that number would
// prevent the planned declaration from being delivered.
func (t *tx) amend(n api.Node, last int64, d resource.Declaration, text []byte) error {
	of, err := t.s.shares(t)
	if err != nil {
		return err
	}
	if share := of(n.ID).share; share != nil && !n.Manual && share.Generation > last {
		return nil
	}
	_, err = t.putDeclaration(n.ID, last, d, text)
	return err
}
