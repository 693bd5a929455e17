package control

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/planning"
)

// maxConcurrentDeliveries is the number of declarations published in parallel. They
// share commits, and one that hangs does not block the others.
const maxConcurrentDeliveries = 32

// A pendingDelivery is a declaration to be published to a node.
type pendingDelivery struct {
	node *planning.FleetNode
	d    resource.Declaration
	err  error // set if the declaration could not be rendered
}

// executeTarget performs the outstanding steps of the target blueprint. Every pass
// examines all nodes, so any replica can continue after a crash. It reports whether
// there was work to do or a retry is pending.
func (p *planLoop) executeTarget(ctx context.Context, state planning.FleetState) (busy bool, err error) {
	b := state.Blueprint
	if b == nil {
		return false, nil
	}
	todo := make(chan pendingDelivery)
	var work sync.WaitGroup
	var mu sync.Mutex
	var failed errorList
	for range maxConcurrentDeliveries {
		work.Go(func() {
			for t := range todo {
				if err := p.deliver(ctx, b.ID, t); err != nil {
					mu.Lock()
					failed.add("node "+t.node.ID, err)
					mu.Unlock()
				}
			}
		})
	}
	nodes := map[string]*planning.FleetNode{}
	for i := range state.Nodes {
		nodes[state.Nodes[i].ID] = &state.Nodes[i]
	}
	for i := range b.Nodes {
		n := nodes[b.Nodes[i].ID]
		busy = busy || n != nil && n.DeliveryFailure != nil
		if n == nil || !p.needsDelivery(n, &b.Nodes[i]) {
			continue
		}
		busy = true
		t := pendingDelivery{node: n}
		t.d, t.err = p.cachedRenderer(b).Declaration(n.ID) // rendered here: a Renderer is not safe for concurrent use
		select {
		case todo <- t:
		case <-ctx.Done():
		}
	}
	close(todo)
	work.Wait()
	tried, err := p.releaseDisks(ctx, b, nodes)
	return busy || tried, errors.Join(failed.joined(), p.syncPools(ctx, state), err)
}

// An errorList collects the first few errors of a batch and counts the rest, so that an
// outage does not produce one message per node.
type errorList struct {
	first []error
	more  int
}

func (f *errorList) add(what string, err error) {
	if len(f.first) < 8 {
		f.first = append(f.first, fmt.Errorf("%s: %w", what, err))
		return
	}
	f.more++
}

func (f *errorList) joined() error {
	err := errors.Join(f.first...)
	if f.more > 0 {
		err = fmt.Errorf("%w\nand %d more", err, f.more)
	}
	return err
}

// syncPools notifies agents of disks that must leave their storage pools, unless they
// were already notified.
func (p *planLoop) syncPools(ctx context.Context, state planning.FleetState) error {
	var nodes []string
	for i := range state.Nodes {
		if slices.ContainsFunc(state.Nodes[i].Disks, func(d api.NodeDisk) bool {
			return d.Member && d.Policy != api.DiskPolicyInService && d.State == api.DiskInService
		}) {
			nodes = append(nodes, state.Nodes[i].ID)
		}
	}
	return p.c.store.SyncPoolMembership(ctx, p.c.now(), api.SystemCaller, nodes)
}

// needsDelivery reports whether the node's declaration from the target blueprint should
// be published now. Decommissioned and expunged nodes get none.
func (p *planLoop) needsDelivery(n *planning.FleetNode, share *api.BlueprintNode) bool {
	switch {
	case share.Generation <= n.DeclaredGeneration, share.State == api.NodeDecommissioned:
		return false
	case n.State == api.NodeDecommissioned, n.Policy == api.PolicyExpunged:
		return false
	}
	e := n.DeliveryFailure
	return e == nil || e.Generation != share.Generation || planning.RetryDue(*e, p.c.now())
}

// deliver publishes a node's declaration. A conflict is not an error: another replica
// published it, or the target blueprint changed.
func (p *planLoop) deliver(ctx context.Context, blueprintID string, t pendingDelivery) error {
	d, err := t.d, t.err
	if err == nil {
		generation := d.Generation
		if d, err = checkRendered(d); err == nil {
			d.Generation = generation
			if err = p.c.store.PublishDeclaration(ctx, p.c.now(), api.SystemCaller, t.node.ID, blueprintID, d); err == nil || api.IsCode(err, api.CodeConflict) {
				return nil // after a conflict, the next pass reads the new state
			}
		}
	}
	if ctx.Err() != nil || api.IsCode(err, api.CodeUnavailable) {
		return err // an outage, not a problem with this node
	}
	_, recordErr := p.c.store.RecordDeliveryFailure(ctx, p.c.now(), api.SystemCaller, t.node.ID, t.d.Generation, err)
	return recordErr
}

// checkRendered is like checkDeclaration for a declaration that the renderer built, and may
// modify it. That needs no encoding and parsing, except to describe a fault in the usual way.
func checkRendered(d resource.Declaration) (resource.Declaration, error) {
	if d.ValidateForDelivery() == nil && d.CheckNotRedacted() == nil {
		return d, nil
	}
	return checkDeclaration(d)
}

// releaseDisks decommissions disks that agents no longer use.
func (p *planLoop) releaseDisks(ctx context.Context, b *api.Blueprint, nodes map[string]*planning.FleetNode) (tried bool, err error) {
	var failed errorList
	for i := range b.Nodes {
		for _, d := range b.Nodes[i].Disks {
			n := nodes[b.Nodes[i].ID]
			if !d.Ready || n == nil || n.State == api.NodeDecommissioned || !inService(n, d.ID) {
				continue
			}
			tried = true
			if err := p.c.store.DecommissionDisk(ctx, p.c.now(), api.SystemCaller, d.ID, b.ID); err != nil && !api.IsCode(err, api.CodeConflict) {
				failed.add("disk "+d.ID, err)
			}
		}
	}
	return tried, failed.joined()
}

func inService(n *planning.FleetNode, disk string) bool {
	for _, d := range n.Disks {
		if d.ID == disk {
			return d.State == api.DiskInService
		}
	}
	return false
}
