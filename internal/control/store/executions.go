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

// ActionDeclareFailed is the audit action for a failed declaration delivery.
const ActionDeclareFailed = "declare_failed"

// Backoff for delivering a declaration. After the attempt budget is spent, retries are
// infrequent. A newer generation in the target is attempted immediately.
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

// untoldOf returns a node's delivery failure, or nil if there is none.
func untoldOf(from source, nodeID string) (found *api.DeliveryFailure, err error) {
	err = from.each(getExecution, []any{nodeID}, func(scan func(...any) error) error {
		e, err := scanUntold(scan)
		found = &e
		return err
	})
	return found, err
}

// Realise publishes a blueprint's declaration for a node, with exactly d's generation.
// It returns a conflict if the blueprint is no longer the target, if the node cannot
// receive planned declarations, or if the node already has a newer generation or the
// same generation with different content. It is idempotent.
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
	return s.write(ctx, "publishing a declaration", now, by, func(t *tx) error {
		if is, err := findTarget(t); err != nil {
			return err
		} else if is.ID != blueprintID {
			return api.Problemf(api.CodeConflict, "blueprint %s is no longer the target, which is %s; its declaration was not published to node %s", blueprintID, named(is), titleOf(t, nodeID))
		}
		m, err := t.onNode(nodeID)
		if err != nil {
			return err
		}
		if err := m.over(); err != nil {
			return err
		}
		if m.node.Manual {
			return api.Problemf(api.CodeConflict, "node %s is manually managed; it receives nothing from blueprint %s until it is handed over", m.node.Title(), blueprintID)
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
			return api.Problemf(api.CodeConflict, "node %s already has generation %d, from %s, and generation %d of blueprint %s is not newer; the next plan assigns a newer one", m.node.Title(), next-1, declarer(was), generation, blueprintID)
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
		return "its own report"
	}
	return d.DeclaredBy
}

// Due reports whether a failed delivery should be retried now.
func Due(e api.DeliveryFailure, now time.Time) bool {
	return !e.RetryAt.After(now) || e.RetryAt.After(beyond(now, executeSeldom))
}

// RealiseFailed records a failed delivery and schedules the retry.
func (s *Store) RealiseFailed(ctx context.Context, now time.Time, by api.Caller, nodeID string, generation int64, failure error) (e api.DeliveryFailure, err error) {
	err = s.write(ctx, "recording a delivery failure", now, by, func(t *tx) error {
		e = api.DeliveryFailure{NodeID: nodeID}
		if was, err := untoldOf(t, nodeID); err != nil {
			return err
		} else if was != nil {
			e = *was
		}
		if e.Generation != generation {
			e.Attempts = 0
		} else if !Due(e, t.now) {
			return nil // another replica recorded a concurrent attempt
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

// DecommissionDisk records that, according to the given blueprint, the agent no longer
// uses the disk. It is idempotent.
func (s *Store) DecommissionDisk(ctx context.Context, now time.Time, by api.Caller, diskID, blueprintID string) error {
	return s.write(ctx, "decommissioning a disk", now, by, func(t *tx) error {
		if is, err := findTarget(t); err != nil || is.ID != blueprintID {
			return err // left to the replica that executes the current target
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
