package store

import (
	"context"
	"crypto/sha256"
	"errors"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/lifecycle"
)

var (
	allExecutions = define("executions/all", `SELECT node_id, generation, tries, again_at, error FROM executions ORDER BY node_id`)
	getExecution  = define("executions/get", `SELECT node_id, generation, tries, again_at, error FROM executions WHERE node_id = $1`)
	putExecution  = define("executions/put", `
INSERT INTO executions (node_id, generation, tries, again_at, error) VALUES ($1, $2, $3, $4, $5)
ON CONFLICT (node_id) DO UPDATE SET generation = excluded.generation, tries = excluded.tries, again_at = excluded.again_at, error = excluded.error`)
	dropExecution = define("executions/drop", `DELETE FROM executions WHERE node_id = $1`)
)

// ActionDeclareFailed is how the audit calls it.
const ActionDeclareFailed = "declare_failed"

// Pauses between tries to tell a node. Once the budget is spent it is tried
// seldom, and at once when the target says something newer of it.
const (
	executeAgain    = 2 * time.Second
	executeAgainMax = 5 * time.Minute
	executeBudget   = 12
	executeSeldom   = time.Hour
)

func scanUntold(scan func(...any) error) (e api.DeliveryFailure, err error) {
	var again int64
	err = scan(&e.NodeID, &e.Generation, &e.Attempts, &again, &e.Error)
	e.RetryAt = fromMicro(again)
	return e, err
}

func findUntold(from source) (all []api.DeliveryFailure, err error) {
	err = from.each(allExecutions, nil, func(scan func(...any) error) error {
		e, err := scanUntold(scan)
		all = append(all, e)
		return err
	})
	return all, err
}

// untoldOf is nil for a node that was told everything.
func untoldOf(from source, nodeID string) (found *api.DeliveryFailure, err error) {
	err = from.each(getExecution, []any{nodeID}, func(scan func(...any) error) error {
		e, err := scanUntold(scan)
		found = &e
		return err
	})
	return found, err
}

// Realise tells a node what the blueprint says of it, with exactly the
// generation of d. It is refused with a conflict when the blueprint is not the
// target any more, when the node may be told nothing, and when it was told
// something newer, or the same generation with another content. To say it again
// changes nothing.
func (s *Store) Realise(ctx context.Context, now time.Time, by api.Caller, nodeID, blueprintID string, d resource.Declaration) error {
	generation := d.Generation
	stands := func(from source) (was declared, all resource.Declaration, text []byte, same bool, err error) {
		if was, err = s.findDeclaration(from, nodeID); err != nil && !errors.Is(err, errSealed) {
			return was, all, nil, false, err
		}
		all, text, err = s.whole(from, nodeID, d)
		sum := sha256.Sum256(text)
		return was, all, text, was.Generation == generation && equal(was.digest, sum[:]), err
	}
	told := false
	if err := s.read(ctx, "reading a declaration", func(r *reading) (err error) {
		_, _, _, told, err = stands(r)
		return err
	}); err != nil || told {
		return err
	}
	return s.write(ctx, "telling a node what it shall be", now, by, func(t *tx) error {
		if is, err := findTarget(t); err != nil {
			return err
		} else if is.ID != blueprintID {
			return api.Problemf(api.CodeConflict, "blueprint %s is not the target any more, which is %s: node %s is told nothing of it", blueprintID, named(is), titleOf(t, nodeID))
		}
		m, err := t.onNode(nodeID)
		if err != nil {
			return err
		}
		if err := m.over(); err != nil {
			return err
		}
		if m.node.Manual {
			return api.Problemf(api.CodeConflict, "node %s is declared by hand: it is told nothing of blueprint %s until it is handed over", m.node.Title(), blueprintID)
		}
		was, all, text, told, err := stands(t)
		if err != nil || told {
			return err
		}
		next, err := t.nextGeneration(nodeID, was.Generation)
		if err != nil {
			return err
		}
		if generation < next {
			return api.Problemf(api.CodeConflict, "node %s has heard of generation %d, by %s, and generation %d of blueprint %s is not newer: the next plan gives it a newer one", m.node.Title(), next-1, declarer(was), generation, blueprintID)
		}
		if _, err := t.exec(dropExecution, nodeID); err != nil {
			return err
		}
		_, err = t.putDeclaration(nodeID, generation-1, all, text)
		return err
	})
}

func declarer(d declared) string {
	if d.DeclaredBy == "" {
		return "its own word"
	}
	return d.DeclaredBy
}

// Due tells whether a node that could not be told is to be told now.
func Due(e api.DeliveryFailure, now time.Time) bool {
	return !e.RetryAt.After(now) || e.RetryAt.After(beyond(now, executeSeldom))
}

// RealiseFailed notes that a node could not be told, and when it is tried again.
func (s *Store) RealiseFailed(ctx context.Context, now time.Time, by api.Caller, nodeID string, generation int64, failure error) (e api.DeliveryFailure, err error) {
	err = s.write(ctx, "noting that a node could not be told", now, by, func(t *tx) error {
		e = api.DeliveryFailure{NodeID: nodeID}
		if was, err := untoldOf(t, nodeID); err != nil {
			return err
		} else if was != nil {
			e = *was
		}
		if e.Generation != generation {
			e.Attempts = 0
		} else if !Due(e, t.now) {
			return nil // another control plane tried at the same time
		}
		e.Generation, e.Error, e.Attempts = generation, failure.Error(), e.Attempts+1
		pause := min(executeAgain<<min(e.Attempts-1, 20), executeAgainMax)
		if e.Attempts >= executeBudget {
			pause = executeSeldom
		}
		e.RetryAt = t.now.Add(pause)
		if _, err := t.exec(putExecution, nodeID, generation, e.Attempts, micro(e.RetryAt), e.Error); err != nil || e.Attempts != 1 && e.Attempts != executeBudget {
			return err
		}
		_, err := t.record(ActionDeclareFailed, nodeSubject(nodeID), detail{"generation": generation, "tries": e.Attempts, "error": e.Error})
		return err
	})
	return e, err
}

// DecommissionDisk says that a disk's host does not use it any more, as its
// blueprint knows. Repeating it changes nothing.
func (s *Store) DecommissionDisk(ctx context.Context, now time.Time, by api.Caller, diskID, blueprintID string) error {
	return s.write(ctx, "decommissioning a disk", now, by, func(t *tx) error {
		if is, err := findTarget(t); err != nil || is.ID != blueprintID {
			return err // whoever has the target does it
		}
		d, m, at, err := t.disk(diskID)
		if err != nil || d.State == api.DiskDecommissioned {
			return err
		}
		old := m.look()
		next, err := lifecycle.Apply(old, lifecycle.DecommissionDisk, at, lifecycle.Facts{HostConfirmed: true})
		if err != nil || next.Equal(old) {
			return refusal(err, "disk "+diskID)
		}
		seq, err := t.record(string(lifecycle.DecommissionDisk), "disk/"+diskID, detail{"node_id": d.NodeID, "server_uuid": m.uuid, "serial": d.Disk.Serial, "from": d.State, "to": next.Disks[at].State})
		if err != nil {
			return err
		}
		return t.putDisks(m, next, seq)
	})
}

func sortNodes(all []FleetNode) {
	slices.SortFunc(all, func(a, b FleetNode) int { return strings.Compare(a.ID, b.ID) })
}
