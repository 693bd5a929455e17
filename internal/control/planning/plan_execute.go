package planning

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/backoff"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/clock"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/domain/planner"
	"muster.internal/internal/sys/safego"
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

func findDeliveryFailures(from db.Querier) ([]api.DeliveryFailure, error) {
	return db.Select[api.DeliveryFailure](from, listDeliveryFailuresQuery)
}

// PublishDeclaration publishes a blueprint's declaration for a node, merged with the
// node's own declaration, with exactly d's generation.
// It returns a conflict if the blueprint is no longer the target, if the node cannot
// receive planned declarations, or if the node already has a newer generation or the
// same generation with different content. It is idempotent.
func (s *Service) PublishDeclaration(ctx context.Context, now time.Time, by api.Caller, nodeID, blueprintID string, d resource.Declaration) error {
	generation := d.Generation
	stored := false
	err := s.Write(ctx, "publishing a declaration", now, by, func(t *store.Tx) error {
		stored = false
		if target, err := store.FindTarget(t); err != nil {
			return err
		} else if target.ID != blueprintID {
			return api.Problemf(api.CodeConflict, "blueprint %s is no longer the target, which is %s; its declaration was not published to node %s", blueprintID, describeTarget(target), store.NodeTitle(t, nodeID))
		}
		node, err := findActiveNode(t, nodeID)
		if err != nil {
			return err
		}
		prev, err := store.FindDeclarationSummary(t, nodeID)
		if err != nil {
			return err
		}
		all, err := s.ComposeDeclaration(t, nodeID, d)
		if err != nil {
			return err
		}
		if prev.Generation == generation {
			if sum := sha256.Sum256(all.Text); store.ConstantTimeEqual(prev.Digest, sum[:]) {
				return nil
			}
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
		changes, err := findModuleChanges(t, prev.Modules, d)
		if err != nil {
			return err
		}
		_, err = t.PutDeclaration(nodeID, generation-1, all, store.Origin{Planned: generation}, changes...)
		stored = true
		return err
	})
	if err == nil && stored {
		s.publications.WithLabelValues(publicationStored).Inc()
	} else if err == nil || api.IsCode(err, api.CodeConflict) {
		s.publications.WithLabelValues(publicationDiscarded).Inc()
	}
	return err
}

func declarationAuthor(d store.DeclarationSummary) string {
	if d.DeclaredBy == "" {
		return "its own report"
	}
	return d.DeclaredBy
}

// RetryDue reports whether the failed delivery of a declaration should be retried now.
func RetryDue(e api.DeliveryFailure, now time.Time) bool {
	return !e.RetryAt.After(now) || clock.IsFuture(e.RetryAt, now.Add(DeliverySlowRetryInterval))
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
		pause := backoff.Delay(deliveryRetryDelay, maxDeliveryRetryDelay, e.Attempts-1)
		if e.Attempts >= DeliveryRetryBudget {
			pause = DeliverySlowRetryInterval
		}
		e.RetryAt = t.Now.Add(pause)
		if _, err := t.Exec(putDeliveryFailureQuery, nodeID, generation, e.Attempts, e.RetryAt, e.Error); err != nil {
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

// decommissionDisk records that, according to the given blueprint, the agent no longer
// uses the disk. It is idempotent.
func (s *Service) decommissionDisk(ctx context.Context, now time.Time, by api.Caller, diskID, blueprintID string) error {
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
			if err := CheckNoData(t, "decommission disk "+d.Disk.Name(), d.NodeID, diskID); err != nil {
				return err
			}
		}
		next, err := lifecycle.Apply(old, lifecycle.DecommissionDisk, at, lifecycle.Facts{HostConfirmed: true})
		if err != nil || next.Equal(old) {
			return store.RefusalProblem(err, "disk "+diskID)
		}
		request := lifecycle.RemoveDisk
		if d.Policy == api.DiskPolicyExpunged {
			request = lifecycle.ExpungeDisk
		}
		if t.Cause, err = db.FindCause(t, "disk/"+diskID, string(request), ""); err != nil {
			return err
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

// maxConcurrentDeliveries is the number of declarations published in parallel. They
// share commits, and one that hangs does not block the others.
const maxConcurrentDeliveries = 32

// A pendingDelivery is a declaration to be published to a node.
type pendingDelivery struct {
	node *FleetNode
	d    resource.Declaration
	err  error // set if the declaration could not be rendered
}

// executeTarget performs the outstanding steps of the target blueprint. Every pass
// examines all nodes, so any replica can continue after a crash. It reports whether
// there was work to do or a retry is pending.
func (p *planLoop) executeTarget(ctx context.Context, state FleetState) (busy bool, err error) {
	b := state.Blueprint
	if b == nil {
		return false, nil
	}
	todo := make(chan pendingDelivery)
	var work sync.WaitGroup
	var mu sync.Mutex
	var failed ErrorList
	finish := sync.OnceFunc(func() {
		close(todo)
		work.Wait()
	})
	defer finish()
	for range maxConcurrentDeliveries {
		safego.Go(&work, func() {
			for t := range todo {
				if err := safego.Call(func() error { return p.deliver(ctx, b.ID, t) }); err != nil {
					mu.Lock()
					failed.Add("node "+t.node.ID, err)
					mu.Unlock()
				}
			}
		})
	}
	nodes := map[string]*FleetNode{}
	for i := range state.Nodes {
		nodes[state.Nodes[i].ID] = &state.Nodes[i]
	}
	for i := range b.Nodes {
		n := nodes[b.Nodes[i].ID]
		busy = busy || n != nil && n.DeliveryFailure != nil
		if n == nil || !p.needsDelivery(n, &b.Nodes[i]) {
			continue
		}
		if busy = true; p.replaced.Load() { // two publishers would only take the write lock from each other
			break
		}
		t := pendingDelivery{node: n}
		t.d, t.err = p.cachedRenderer(b).Declaration(n.ID) // rendered here: a Renderer is not safe for concurrent use
		select {
		case todo <- t:
		case <-ctx.Done():
		}
	}
	finish()
	tried, err := p.releaseDisks(ctx, b, nodes)
	return busy || tried, errors.Join(failed.Joined(), p.syncPools(ctx, state), err)
}

// An ErrorList collects the first few errors of a batch and counts the rest, so that an
// outage does not produce one message per node.
type ErrorList struct {
	first []error
	more  int
}

// Add records that what failed.
func (f *ErrorList) Add(what string, err error) {
	if len(f.first) < 8 {
		f.first = append(f.first, fmt.Errorf("%s: %w", what, err))
		return
	}
	f.more++
}

// Joined returns the recorded errors as one, or nil.
func (f *ErrorList) Joined() error {
	err := errors.Join(f.first...)
	if f.more > 0 {
		err = fmt.Errorf("%w\nand %d more", err, f.more)
	}
	return err
}

// syncPools notifies agents of disks that must leave their storage pools or are expunged, unless they
// were already notified.
func (p *planLoop) syncPools(ctx context.Context, state FleetState) error {
	var nodes []string
	for i := range state.Nodes {
		if slices.ContainsFunc(state.Nodes[i].Disks, func(d api.NodeDisk) bool {
			leavesPool := d.Member && d.Policy != api.DiskPolicyInService
			isOwn := slices.ContainsFunc(state.Nodes[i].OwnDisks, func(o blueprint.OwnDisk) bool { return o.ID == d.ID && o.Expunged })
			return (leavesPool || isOwn) && d.State == api.DiskInService
		}) {
			nodes = append(nodes, state.Nodes[i].ID)
		}
	}
	return p.service.SyncPoolMembership(ctx, p.service.Now(), api.SystemCaller, nodes)
}

// needsDelivery reports whether the node's declaration from the target blueprint should
// be published now. Decommissioned and expunged nodes get none.
func (p *planLoop) needsDelivery(n *FleetNode, share *api.BlueprintNode) bool {
	switch {
	case share.Generation <= n.DeclaredGeneration, share.State == api.NodeDecommissioned:
		return false
	case n.State == api.NodeDecommissioned, n.Policy == api.PolicyExpunged:
		return false
	}
	e := n.DeliveryFailure
	return e == nil || e.Generation != share.Generation || RetryDue(*e, p.service.Now())
}

// deliver publishes a node's declaration. A conflict is not an error: another replica
// published it, or the target blueprint changed.
func (p *planLoop) deliver(ctx context.Context, blueprintID string, t pendingDelivery) error {
	defer p.progress.Add(1)
	d, err := t.d, t.err
	if err == nil {
		generation := d.Generation
		if d, err = checkRendered(d); err == nil {
			d.Generation = generation
			if err = p.service.PublishDeclaration(ctx, p.service.Now(), api.SystemCaller, t.node.ID, blueprintID, d); err == nil || api.IsCode(err, api.CodeConflict) {
				return nil // after a conflict, the next pass reads the new state
			}
		}
	}
	if ctx.Err() != nil || api.IsCode(err, api.CodeUnavailable) {
		return err // an outage, not a problem with this node
	}
	_, recordErr := p.service.RecordDeliveryFailure(ctx, p.service.Now(), api.SystemCaller, t.node.ID, t.d.Generation, err)
	return recordErr
}

// checkRendered is like CheckDeclaration for a declaration that the renderer built, and may
// modify it. That needs no encoding and parsing, except to describe a fault in the usual way.
func checkRendered(d resource.Declaration) (resource.Declaration, error) {
	if d.ValidateForDelivery() == nil && d.CheckNotRedacted() == nil {
		return d, nil
	}
	return CheckDeclaration(d)
}

// releaseDisks decommissions disks that agents no longer use.
func (p *planLoop) releaseDisks(ctx context.Context, b *api.Blueprint, nodes map[string]*FleetNode) (tried bool, err error) {
	var failed ErrorList
	for i := range b.Nodes {
		for _, d := range b.Nodes[i].Disks {
			n := nodes[b.Nodes[i].ID]
			if !d.Ready || n == nil || n.State == api.NodeDecommissioned || !inService(n, d.ID) {
				continue
			}
			tried = true
			if err := p.service.decommissionDisk(ctx, p.service.Now(), api.SystemCaller, d.ID, b.ID); err != nil && !api.IsCode(err, api.CodeConflict) {
				failed.Add("disk "+d.ID, err)
			}
		}
	}
	return tried, failed.Joined()
}

func inService(n *FleetNode, disk string) bool {
	for _, d := range n.Disks {
		if d.ID == disk {
			return d.State == api.DiskInService
		}
	}
	return false
}

// SyncPoolMembership updates the disks that the given nodes' declarations add to or
// remove from their storage pools, including disks whose workload claims have ended.
func (s *Service) SyncPoolMembership(ctx context.Context, now time.Time, by api.Caller, nodeIDs []string) error {
	for _, id := range nodeIDs {
		upToDate := false
		if err := s.Snapshot(ctx, "checking declared pool membership", func(r *db.ReadTx) error {
			prev, err := s.FindDeclaration(r, id)
			if err != nil {
				return err
			}
			_, text, err := s.CompleteDeclaration(r, id, prev.Declaration)
			sum := sha256.Sum256(text)
			upToDate = store.ConstantTimeEqual(prev.Digest, sum[:])
			return err
		}); err != nil {
			return err
		}
		if upToDate {
			continue
		}
		if err := s.Write(ctx, "publishing pool membership", now, by, func(t *store.Tx) error {
			m, err := t.LoadMachineByNode(id)
			if err != nil {
				return err
			}
			return t.RedeclarePool(m)
		}); err != nil && !api.IsCode(err, api.CodeConflict) {
			return err
		}
	}
	return nil
}

// revokeOverlayPeers takes disabled and expunged nodes out of the overlay in a pass that does not
// plan, because a stolen machine must not keep its access until planning resumes.
func (p *planLoop) revokeOverlayPeers(ctx context.Context, state *FleetState) error {
	if state.Blueprint == nil || state.Blueprint.LastOverlayAddress == "" && len(state.Blueprint.Shared) == 0 {
		return nil
	}
	b, report := planner.RevokeOverlayPeers(p.buildInput(*state))
	if report.Blueprint == "" {
		return nil
	}
	_, err := p.service.setRevocationTarget(ctx, p.service.Now(), api.SystemCaller, &b, report)
	if api.IsCode(err, api.CodeConflict) {
		state.Blueprint = nil // the current target is now unknown
		return nil
	}
	if err == nil {
		state.Blueprint = &b
	}
	return err
}
