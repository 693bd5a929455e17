package planning

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"
	"sort"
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
	listDeliveryFailuresQuery = db.Define("delivery-failures/all", `
SELECT node_id, generation, attempts, retry_at, error FROM delivery_failures ORDER BY node_id`)
	putDeliveryFailureQuery = db.Define("delivery-failures/put", `
INSERT INTO delivery_failures (node_id, generation, attempts, retry_at, error) VALUES ($1, $2, $3, $4, $5)
ON CONFLICT (node_id) DO UPDATE
SET generation = excluded.generation, attempts = excluded.attempts, retry_at = excluded.retry_at, error = excluded.error`)
	dropDeliveryFailureQuery = db.Define("delivery-failures/drop", `DELETE FROM delivery_failures WHERE node_id = $1`)
)

// ActionDeclareFailed is the audit action for a failed declaration delivery.
const ActionDeclareFailed = "declare_failed"

// Backoff for publishing a declaration that has failed. After DeliveryRetryBudget attempts, it is retried
// only once per DeliverySlowRetryInterval. A newer generation in the target is attempted immediately.
const (
	deliveryRetryDelay        = 2 * time.Second
	maxDeliveryRetryDelay     = 5 * time.Minute
	DeliveryRetryBudget       = 12
	DeliverySlowRetryInterval = time.Hour
)

func findDeliveryFailures(from db.Querier) ([]api.DeliveryFailure, error) {
	return db.Select[api.DeliveryFailure](from, listDeliveryFailuresQuery)
}

// PublishDeclaration stores d, a blueprint's declaration for a node, where the node's agent will fetch it.
// It merges d with the resources declared directly on the node, and stores the result under the version
// number d.Generation. The call is idempotent.
//
// It returns a conflict if the blueprint is no longer the target, if the node has left the fleet, or if
// the node already has a newer generation, or the same generation with different content.
func (s *Service) PublishDeclaration(
	ctx context.Context, now time.Time, by api.Caller, nodeID, blueprintID string, d resource.Declaration,
) error {
	generation := d.Generation
	stored := false
	err := s.Write(ctx, "publishing a declaration", now, by, func(t *store.Tx) error {
		stored = false
		target, err := store.FindTarget(t)
		if err != nil {
			return err
		}
		if target.ID != blueprintID {
			return api.Problemf(api.CodeConflict, "blueprint %s is no longer the target, which is %s; "+
				"its declaration was not published to node %s", blueprintID, describeTarget(target), store.NodeTitle(t, nodeID))
		}
		node, err := findActiveNode(t, nodeID)
		if err != nil {
			return err
		}
		prev, err := store.FindDeclarationSummary(t, nodeID)
		if err != nil {
			return err
		}
		composed, err := s.ComposeDeclaration(t, nodeID, d)
		if err != nil {
			return err
		}
		if prev.Generation == generation {
			if sum := sha256.Sum256(composed.Text); store.ConstantTimeEqual(prev.Digest, sum[:]) {
				return nil // this declaration is already published
			}
		}
		next, err := t.NextGeneration(nodeID, prev.Generation)
		if err != nil {
			return err
		}
		if generation < next {
			return api.Problemf(api.CodeConflict, "node %s already has generation %d, from %s, "+
				"and generation %d of blueprint %s is not newer; the next plan assigns a newer one",
				node.Title(), next-1, cmp.Or(prev.DeclaredBy, "its own report"), generation, blueprintID)
		}
		if _, err := t.Exec(dropDeliveryFailureQuery, nodeID); err != nil {
			return err
		}
		changes, err := findModuleChanges(t, prev.Modules, d)
		if err != nil {
			return err
		}
		_, err = t.PutDeclaration(nodeID, generation-1, composed, store.Origin{Planned: generation}, changes...)
		stored = true
		return err
	})
	switch {
	case api.IsCode(err, api.CodeConflict):
		s.publications.WithLabelValues(publicationDiscarded).Inc()
	case err != nil: // other failures are not counted
	case stored:
		s.publications.WithLabelValues(publicationStored).Inc()
	default:
		s.publications.WithLabelValues(publicationDiscarded).Inc()
	}
	return err
}

// RetryDue reports whether the failed delivery of a declaration should be retried now.
func RetryDue(e api.DeliveryFailure, now time.Time) bool {
	// A retry time that is further away than the longest backoff must come from a clock that was ahead.
	// Retry now instead of waiting for it.
	isImplausible := clock.IsFuture(e.RetryAt, now.Add(DeliverySlowRetryInterval))
	return !e.RetryAt.After(now) || isImplausible
}

// RecordDeliveryFailure records that a node's declaration could not be published, and
// schedules the retry.
func (s *Service) RecordDeliveryFailure(
	ctx context.Context, now time.Time, by api.Caller, nodeID string, generation int64, failure error,
) (e api.DeliveryFailure, err error) {
	err = s.Write(ctx, "recording a delivery failure", now, by, func(t *store.Tx) error {
		e = api.DeliveryFailure{NodeID: nodeID}
		prev, err := store.FindDeliveryFailure(t, nodeID)
		if err != nil {
			return err
		}
		if prev != nil {
			e = *prev
		}
		if e.Generation != generation {
			e.Attempts = 0
		} else if !RetryDue(e, t.Now) {
			return nil // another replica recorded a concurrent attempt
		}
		e.Generation, e.Error = generation, failure.Error()
		e.Attempts++
		pause := backoff.Delay(deliveryRetryDelay, maxDeliveryRetryDelay, e.Attempts-1)
		if e.Attempts >= DeliveryRetryBudget {
			pause = DeliverySlowRetryInterval
		}
		e.RetryAt = t.Now.Add(pause)
		if _, err := t.Exec(putDeliveryFailureQuery, nodeID, generation, e.Attempts, e.RetryAt, e.Error); err != nil {
			return err
		}
		// The failed declaration may have carried a change to the resources declared directly on the
		// node. Publish that change separately, so that it does not wait for the retry.
		if err := t.PublishWaitingOwnDeclaration(nodeID); err != nil {
			return err
		}
		// Only the first failure and the change to slow retries are audited.
		if e.Attempts != 1 && e.Attempts != DeliveryRetryBudget {
			return nil
		}
		_, err = t.Audit(ActionDeclareFailed, store.NodeSubject(nodeID),
			db.Detail{"generation": generation, "tries": e.Attempts, "error": e.Error})
		return err
	})
	return e, err
}

// decommissionDisk decommissions a disk that, according to the given blueprint, the agent no longer uses.
// It does nothing if that blueprint is no longer the target. It is idempotent.
func (s *Service) decommissionDisk(ctx context.Context, now time.Time, by api.Caller, diskID, blueprintID string) error {
	return s.Write(ctx, "decommissioning a disk", now, by, func(t *store.Tx) error {
		target, err := store.FindTarget(t)
		if err != nil {
			return err
		}
		if target.ID != blueprintID {
			return nil // a later pass decides from the new target whether to decommission the disk
		}
		d, m, diskIndex, err := t.LoadDisk(diskID)
		if err != nil {
			return err
		}
		if d.State == api.DiskDecommissioned {
			return nil
		}
		old := m.State()
		if d.Policy == api.DiskPolicyGracefulRemove {
			// The disk may be erased once it is decommissioned, so it must hold no protected data.
			if err := CheckNoData(t, "decommission disk "+d.Disk.Name(), d.NodeID, diskID); err != nil {
				return err
			}
		}
		next, err := lifecycle.Apply(old, lifecycle.DecommissionDisk, diskIndex, lifecycle.Facts{HostConfirmed: true})
		if err != nil {
			return store.RefusalProblem(err, "disk "+diskID)
		}
		if next.Equal(old) {
			return nil
		}

		// The audit entry names the operator who asked for the disk's removal or expunge.
		request := lifecycle.RemoveDisk
		if d.Policy == api.DiskPolicyExpunged {
			request = lifecycle.ExpungeDisk
		}
		if t.Cause, err = db.FindCause(t, "disk/"+diskID, string(request), ""); err != nil {
			return err
		}
		seq, err := t.Audit(string(lifecycle.DecommissionDisk), "disk/"+diskID, db.Detail{
			"node_id": d.NodeID, "server_uuid": m.UUID, "serial": d.Disk.Serial,
			"from": d.State, "to": next.Disks[diskIndex].State,
		})
		if err != nil {
			return err
		}
		return t.PutDisks(m, next, seq)
	})
}

// findNode returns the node with the given ID, or nil. It tries likelyIndex first, because the target
// blueprint usually lists the same nodes.
func (s *FleetState) findNode(id string, likelyIndex int) *FleetNode {
	if likelyIndex < len(s.Nodes) && s.Nodes[likelyIndex].ID == id {
		return &s.Nodes[likelyIndex]
	}
	i, found := sort.Find(len(s.Nodes), func(i int) int { return strings.Compare(id, s.Nodes[i].ID) })
	if !found {
		return nil
	}
	return &s.Nodes[i]
}

func sortNodes(all []FleetNode) {
	slices.SortFunc(all, func(a, b FleetNode) int { return strings.Compare(a.ID, b.ID) })
}

// maxConcurrentDeliveries is the number of declarations that are published in parallel. Parallel writes can
// share one database commit, and a declaration whose publication hangs does not block the others.
const maxConcurrentDeliveries = 32

// A pendingDelivery is a declaration to be published to a node.
type pendingDelivery struct {
	node        *FleetNode
	declaration resource.Declaration
	err         error // set if the declaration could not be rendered
}

// executeTarget carries out the outstanding steps of the target blueprint: it publishes declarations,
// decommissions disks, and updates the membership of storage pools. Every pass examines all nodes, so any
// replica can continue after a crash. busy reports whether there was work to do or a retry is pending.
func (p *planLoop) executeTarget(ctx context.Context, state FleetState) (busy bool, err error) {
	b := state.Blueprint
	if b == nil {
		return false, nil
	}

	// The workers that publish declarations are started as needed, because most passes have none to publish.
	todo := make(chan pendingDelivery)
	var work sync.WaitGroup
	var mu sync.Mutex
	var failed ErrorList
	finish := sync.OnceFunc(func() {
		close(todo)
		work.Wait()
	})
	defer finish()
	workers := 0
	worker := func() {
		for pending := range todo {
			if err := safego.Call(func() error { return p.deliver(ctx, b.ID, pending) }); err != nil {
				mu.Lock()
				failed.Add("node "+pending.node.ID, err)
				mu.Unlock()
			}
		}
	}

	// Render the declarations here and not in the workers, because a Renderer is not safe for concurrent use.
	for i := range b.Nodes {
		n := state.findNode(b.Nodes[i].ID, i)
		if n == nil {
			continue
		}
		if n.DeliveryFailure != nil {
			busy = true
		}
		if !p.needsDelivery(n, &b.Nodes[i]) {
			continue
		}
		busy = true
		if p.replaced.Load() {
			// Another replica has taken over planning, and publishes the remaining declarations. Continuing
			// here would only compete with it for the database's write lock.
			break
		}
		if workers < maxConcurrentDeliveries {
			workers++
			safego.Go(&work, worker)
		}
		pending := pendingDelivery{node: n}
		pending.declaration, pending.err = p.cachedRenderer(b).Declaration(n.ID)
		select {
		case todo <- pending:
		case <-ctx.Done():
		}
	}
	finish()

	triedDisks, disksErr := p.releaseDisks(ctx, &state)
	poolsErr := p.syncPools(ctx, state)
	return busy || triedDisks, errors.Join(failed.Joined(), poolsErr, disksErr)
}

// An ErrorList collects the first few errors of a batch and counts the rest, so that an
// outage does not produce one message per node.
type ErrorList struct {
	first []error
	more  int
}

// maxListedErrors is the number of errors whose text an ErrorList keeps.
const maxListedErrors = 8

// Add records an error. what names the object that failed, such as "node ID".
func (f *ErrorList) Add(what string, err error) {
	if len(f.first) < maxListedErrors {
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

// syncPools updates the declarations of the nodes that must stop using a disk: one that has to leave the
// storage pool, or an expunged disk that is mounted by a resource declared directly on the node.
func (p *planLoop) syncPools(ctx context.Context, state FleetState) error {
	var nodes []string
	for i := range state.Nodes {
		if slices.ContainsFunc(state.Nodes[i].Disks, func(d api.NodeDisk) bool {
			leavesPool := d.Member && d.Policy != api.DiskPolicyInService
			isExpungedOwn := slices.ContainsFunc(state.Nodes[i].OwnDisks, func(o blueprint.OwnDisk) bool {
				return o.ID == d.ID && o.Expunged
			})
			return (leavesPool || isExpungedOwn) && d.State == api.DiskInService
		}) {
			nodes = append(nodes, state.Nodes[i].ID)
		}
	}
	return p.service.SyncPoolMembership(ctx, p.service.Now(), api.SystemCaller, nodes)
}

// needsDelivery reports whether a node's declaration from the target blueprint should be published now.
// plannedNode is the node's entry in that blueprint. Decommissioned and expunged nodes get no
// declaration.
func (p *planLoop) needsDelivery(n *FleetNode, plannedNode *api.BlueprintNode) bool {
	switch {
	case plannedNode.Generation <= n.DeclaredGeneration, plannedNode.State == api.NodeDecommissioned:
		return false
	case hasLeftFleet(&n.Node):
		return false
	}
	e := n.DeliveryFailure
	return e == nil || e.Generation != plannedNode.Generation || RetryDue(*e, p.service.Now())
}

// deliver publishes a node's declaration. If that fails for a reason that concerns only this node, it
// records the failure for a later retry and returns nil.
func (p *planLoop) deliver(ctx context.Context, blueprintID string, pending pendingDelivery) error {
	defer p.progress.Add(1)
	err := p.checkAndPublish(ctx, blueprintID, pending)
	if err == nil {
		return nil
	}
	if ctx.Err() != nil || api.IsCode(err, api.CodeUnavailable) {
		return err // an outage, not a problem with this node
	}
	generation := pending.declaration.Generation
	_, recordErr := p.service.RecordDeliveryFailure(ctx, p.service.Now(), api.SystemCaller, pending.node.ID, generation, err)
	return recordErr
}

// checkAndPublish validates a rendered declaration and publishes it. A conflict is not an error: another
// replica has published the declaration, or the target has changed, and the next pass reads the new state.
func (p *planLoop) checkAndPublish(ctx context.Context, blueprintID string, pending pendingDelivery) error {
	if pending.err != nil {
		return pending.err
	}
	d, err := checkRendered(pending.declaration)
	if err != nil {
		return err
	}
	d.Generation = pending.declaration.Generation
	err = p.service.PublishDeclaration(ctx, p.service.Now(), api.SystemCaller, pending.node.ID, blueprintID, d)
	if api.IsCode(err, api.CodeConflict) {
		return nil
	}
	return err
}

// checkRendered is a faster CheckDeclaration for a declaration that the renderer built, and may modify d.
// It validates d directly. Only an invalid declaration is encoded and parsed, to get the usual error text.
func checkRendered(d resource.Declaration) (resource.Declaration, error) {
	if d.ValidateForDelivery() == nil && d.CheckNotRedacted() == nil {
		return d, nil
	}
	return CheckDeclaration(d)
}

// releaseDisks decommissions the disks that the target blueprint marks as Ready, which means that their agents
// no longer use them. The result tried reports whether there were any such disks.
func (p *planLoop) releaseDisks(ctx context.Context, state *FleetState) (tried bool, err error) {
	b := state.Blueprint
	var failed ErrorList
	for i := range b.Nodes {
		for _, d := range b.Nodes[i].Disks {
			n := state.findNode(b.Nodes[i].ID, i)
			if !d.Ready || n == nil {
				continue
			}
			if n.State == api.NodeDecommissioned || !inService(n, d.ID) {
				continue
			}
			tried = true
			err := p.service.decommissionDisk(ctx, p.service.Now(), api.SystemCaller, d.ID, b.ID)
			if err != nil && !api.IsCode(err, api.CodeConflict) {
				failed.Add("disk "+d.ID, err)
			}
		}
	}
	return tried, failed.Joined()
}

// inService reports whether n has a disk with the given ID that is in service.
func inService(n *FleetNode, disk string) bool {
	for _, d := range n.Disks {
		if d.ID == disk {
			return d.State == api.DiskInService
		}
	}
	return false
}

// SyncPoolMembership updates the disks that the given nodes' declarations add to or
// remove from their storage pools. That includes disks that another scheduler had claimed for its
// workloads and no longer does.
func (s *Service) SyncPoolMembership(ctx context.Context, now time.Time, by api.Caller, nodeIDs []string) error {
	for _, id := range nodeIDs {
		// A read checks first whether the declaration would change, so that most passes need no write.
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
		err := s.Write(ctx, "publishing pool membership", now, by, func(t *store.Tx) error {
			m, err := t.LoadMachineByNode(id)
			if err != nil {
				return err
			}
			return t.RedeclarePool(m)
		})
		if err != nil && !api.IsCode(err, api.CodeConflict) {
			return err
		}
	}
	return nil
}

// revokeOverlayPeers sets a target blueprint that removes disabled and expunged nodes from the WireGuard
// overlay. The planning loop calls it when planning is stopped, has not started yet, or has produced an
// invalid plan, because a stolen machine must not keep its access until planning resumes.
func (p *planLoop) revokeOverlayPeers(ctx context.Context, state *FleetState) error {
	if state.Blueprint == nil {
		return nil
	}
	if state.Blueprint.LastOverlayAddress == "" && len(state.Blueprint.Shared) == 0 {
		return nil // the fleet has no overlay and no DNS zone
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
	if err != nil {
		return err
	}
	state.Blueprint = &b
	return nil
}
