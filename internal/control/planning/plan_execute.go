package planning

import (
	"context"
	"crypto/sha256"
	"errors"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lifecycle"
)

var (
	listDeliveryFailuresQuery = db.Define("delivery-failures/all", `SELECT node_id, generation, attempts, retry_at, error FROM delivery_failures ORDER BY node_id`)
	putDeliveryFailureQuery   = db.Define("delivery-failures/put", `
INSERT INTO delivery_failures (node_id, generation, attempts, retry_at, error) VALUES ($1, $2, $3, $4, $5)
ON CONFLICT (node_id) DO UPDATE SET generation = excluded.generation, attempts = excluded.attempts, retry_at = excluded.retry_at, error = excluded.error`)
	dropDeliveryFailureQuery = db.Define("delivery-failures/drop", `DELETE FROM delivery_failures WHERE node_id = $1`)
)

// ActionDeclareFailed is the audit action for a failed declaration delivery.
const ActionDeclareFailed = "declare_failed"

// Backoff for delivering a declaration. After the attempt budget is spent, retries are
// infrequent. A newer generation in the target is attempted immediately.
const (
	deliveryRetryDelay        = 2 * time.Second
	maxDeliveryRetryDelay     = 5 * time.Minute
	DeliveryRetryBudget       = 12
	DeliverySlowRetryInterval = time.Hour
)

func findDeliveryFailures(from db.Querier) (all []api.DeliveryFailure, err error) {
	err = from.Each(listDeliveryFailuresQuery, nil, func(scan func(...any) error) error {
		e, err := store.ScanDeliveryFailure(scan)
		all = append(all, e)
		return err
	})
	return all, err
}

// PublishDeclaration publishes a blueprint's declaration for a node, merged with the
// node's own declaration, with exactly d's generation.
// It returns a conflict if the blueprint is no longer the target, if the node cannot
// receive planned declarations, or if the node already has a newer generation or the
// same generation with different content. It is idempotent.
func (s *Service) PublishDeclaration(ctx context.Context, now time.Time, by api.Caller, nodeID, blueprintID string, d resource.Declaration) error {
	generation := d.Generation
	loadCurrent := func(from db.Querier) (prev store.DeclarationRow, all store.ComposedDeclaration, same bool, err error) {
		if prev, _, err = s.FindEncodedDeclaration(from, nodeID); err != nil && !errors.Is(err, store.ErrUndecryptable) {
			return prev, all, false, err
		}
		all, err = s.ComposeDeclaration(from, nodeID, d)
		sum := sha256.Sum256(all.Text)
		return prev, all, prev.Generation == generation && store.ConstantTimeEqual(prev.Digest, sum[:]), err
	}
	latest, published := int64(0), false
	if err := s.Read(ctx, "reading a node's generation", func(r *db.ReadTx) (err error) {
		latest, err = store.FindLatestGeneration(r, nodeID)
		return err
	}); err != nil {
		return err
	}
	if latest == generation { // another replica was probably faster
		if err := s.Snapshot(ctx, "reading a declaration", func(r *db.ReadTx) (err error) {
			_, _, published, err = loadCurrent(r)
			return err
		}); err != nil || published {
			return err
		}
	}
	return s.Write(ctx, "publishing a declaration", now, by, func(t *store.Tx) error {
		if target, err := store.FindTarget(t); err != nil {
			return err
		} else if target.ID != blueprintID {
			return api.Problemf(api.CodeConflict, "blueprint %s is no longer the target, which is %s; its declaration was not published to node %s", blueprintID, describeTarget(target), store.NodeTitle(t, nodeID))
		}
		node, err := t.FindActiveNode(nodeID)
		if err != nil {
			return err
		}
		prev, all, published, err := loadCurrent(t)
		if err != nil || published {
			return err
		}
		next, err := t.NextGeneration(nodeID, prev.Generation)
		if err != nil {
			return err
		}
		if generation < next {
			return api.Problemf(api.CodeConflict, "node %s already has generation %d, from %s, and generation %d of blueprint %s is not newer; the next plan assigns a newer one", node.Title(), next-1, declarationAuthor(prev), generation, blueprintID)
		}
		if _, err := t.Exec(dropDeliveryFailureQuery, nodeID); err != nil {
			return err
		}
		_, err = t.PutDeclaration(nodeID, generation-1, all, store.Origin{Planned: generation})
		return err
	})
}

func declarationAuthor(d store.DeclarationRow) string {
	if d.DeclaredBy == "" {
		return "its own report"
	}
	return d.DeclaredBy
}

// RetryDue reports whether the failed delivery of a declaration should be retried now.
func RetryDue(e api.DeliveryFailure, now time.Time) bool {
	return !e.RetryAt.After(now) || e.RetryAt.After(store.RetryHorizon(now, DeliverySlowRetryInterval))
}

// RecordDeliveryFailure records that a node's declaration could not be published, and
// schedules the retry.
func (s *Service) RecordDeliveryFailure(ctx context.Context, now time.Time, by api.Caller, nodeID string, generation int64, failure error) (e api.DeliveryFailure, err error) {
	err = s.Write(ctx, "recording a delivery failure", now, by, func(t *store.Tx) error {
		e = api.DeliveryFailure{NodeID: nodeID}
		if prev, err := store.FindDeliveryFailure(t, nodeID); err != nil {
			return err
		} else if prev != nil {
			e = *prev
		}
		if e.Generation != generation {
			e.Attempts = 0
		} else if !RetryDue(e, t.Now) {
			return nil // another replica recorded a concurrent attempt
		}
		e.Generation, e.Error, e.Attempts = generation, failure.Error(), e.Attempts+1
		pause := min(deliveryRetryDelay<<min(e.Attempts-1, 20), maxDeliveryRetryDelay)
		if e.Attempts >= DeliveryRetryBudget {
			pause = DeliverySlowRetryInterval
		}
		e.RetryAt = t.Now.Add(pause)
		if _, err := t.Exec(putDeliveryFailureQuery, nodeID, generation, e.Attempts, db.Micros(e.RetryAt), e.Error); err != nil {
			return err
		}
		if err := t.PublishWaitingOwnDeclaration(nodeID); err != nil || e.Attempts != 1 && e.Attempts != DeliveryRetryBudget {
			return err
		}
		_, err := t.Audit(ActionDeclareFailed, store.NodeSubject(nodeID), db.Detail{"generation": generation, "tries": e.Attempts, "error": e.Error})
		return err
	})
	return e, err
}

// DecommissionDisk records that, according to the given blueprint, the agent no longer
// uses the disk. It is idempotent.
func (s *Service) DecommissionDisk(ctx context.Context, now time.Time, by api.Caller, diskID, blueprintID string) error {
	return s.Write(ctx, "decommissioning a disk", now, by, func(t *store.Tx) error {
		if target, err := store.FindTarget(t); err != nil || target.ID != blueprintID {
			return err // left to the replica that executes the current target
		}
		d, m, at, err := t.LoadDisk(diskID)
		if err != nil || d.State == api.DiskDecommissioned {
			return err
		}
		old := m.State()
		if d.Policy == api.DiskPolicyGracefulRemove { // an erasure may follow
			if err := t.CheckNoData("decommission disk "+d.Title(), d.NodeID, diskID); err != nil {
				return err
			}
		}
		next, err := lifecycle.Apply(old, lifecycle.DecommissionDisk, at, lifecycle.Facts{HostConfirmed: true})
		if err != nil || next.Equal(old) {
			return store.RefusalProblem(err, "disk "+diskID)
		}
		seq, err := t.Audit(string(lifecycle.DecommissionDisk), "disk/"+diskID, db.Detail{"node_id": d.NodeID, "server_uuid": m.UUID, "serial": d.Disk.Serial, "from": d.State, "to": next.Disks[at].State})
		if err != nil {
			return err
		}
		return t.PutDisks(m, next, seq)
	})
}

func sortNodes(all []FleetNode) {
	slices.SortFunc(all, func(a, b FleetNode) int { return strings.Compare(a.ID, b.ID) })
}
