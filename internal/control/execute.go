package control

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/fleet/planning"
)

// executeAtOnce is how many nodes are told at the same time: those share
// commits, and one that hangs keeps no other waiting.
const executeAtOnce = 32

// A telling is a node that is to be told something.
type telling struct {
	node *planning.FleetNode
	d    resource.Declaration
	err  error // it cannot even be said
}

// execute carries the target out, as far as the store knows that it is not: each
// pass looks at everything, so that whoever comes next goes on where this one
// was killed. It says whether there was anything to do, or is later.
func (p *planLoop) execute(ctx context.Context, state planning.FleetState) (any bool, err error) {
	b := state.Blueprint
	if b == nil {
		return false, nil
	}
	todo := make(chan telling)
	var work sync.WaitGroup
	var mu sync.Mutex
	var failed failures
	for range executeAtOnce {
		work.Go(func() {
			for t := range todo {
				if err := p.tell(ctx, b.ID, t); err != nil {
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
		any = any || n != nil && n.DeliveryFailure != nil
		if n == nil || !p.untold(n, &b.Nodes[i]) {
			continue
		}
		any = true
		t := telling{node: n}
		t.d, t.err = p.rendererOf(b).Declaration(n.ID) // here: a renderer is for one at a time
		select {
		case todo <- t:
		case <-ctx.Done():
		}
	}
	close(todo)
	work.Wait()
	tried, err := p.releaseDisks(ctx, b, nodes)
	return any || tried, errors.Join(failed.joined(), p.tellPools(ctx, state), err)
}

// Failures are what went wrong with each of many. When nobody can be told anything
// a few say it for all.
type failures struct {
	first []error
	more  int
}

func (f *failures) add(what string, err error) {
	if len(f.first) < 8 {
		f.first = append(f.first, fmt.Errorf("%s: %w", what, err))
		return
	}
	f.more++
}

func (f *failures) joined() error {
	err := errors.Join(f.first...)
	if f.more > 0 {
		err = fmt.Errorf("%w\nand %d more", err, f.more)
	}
	return err
}

// tellPools tells nodes which disks leave their pools, as far as they do not know.
func (p *planLoop) tellPools(ctx context.Context, state planning.FleetState) error {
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

// untold tells whether a node is to be told now what the target says of it.
// Nobody speaks to one that was cut off.
func (p *planLoop) untold(n *planning.FleetNode, share *api.BlueprintNode) bool {
	switch {
	case share.Generation <= n.DeclaredGeneration, share.State == api.NodeDecommissioned:
		return false
	case n.State == api.NodeDecommissioned, n.Policy == api.PolicyExpunged, n.Manual:
		return false
	}
	e := n.DeliveryFailure
	return e == nil || e.Generation != share.Generation || planning.RetryDue(*e, p.c.now())
}

// tell tells one node. That somebody else did, or that the target is another by
// now, is as well.
func (p *planLoop) tell(ctx context.Context, blueprintID string, t telling) error {
	d, err := t.d, t.err
	if err == nil {
		generation := d.Generation
		if d, err = checkDeclaration(d); err == nil {
			d.Generation = generation
			err = tooOld(t.node.Node, d)
		}
		if err == nil {
			if err = p.c.store.PublishDeclaration(ctx, p.c.now(), api.SystemCaller, t.node.ID, blueprintID, d); err == nil || api.IsCode(err, api.CodeConflict) {
				return nil // the next pass sees why
			}
		}
	}
	if ctx.Err() != nil || api.IsCode(err, api.CodeUnavailable) {
		return err // nobody could be told anything
	}
	_, kept := p.c.store.RecordDeliveryFailure(ctx, p.c.now(), api.SystemCaller, t.node.ID, t.d.Generation, err)
	return kept
}

// releaseDisks decommissions what hosts do not use any more.
func (p *planLoop) releaseDisks(ctx context.Context, b *api.Blueprint, nodes map[string]*planning.FleetNode) (tried bool, err error) {
	var failed failures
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
