package control

import (
	"cmp"
	"context"
	"math/rand/v2"
	"sync"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/fleet/delivery"
	"muster.internal/internal/domain/inventory"
)

// Times of the link.
const (
	linkWait  = 45 * time.Second // and up to ten more, so that a fleet does not come all at once
	linkGrace = 2 * time.Minute  // a poll and some more: who is silent for longer is not linked
	linkKept  = time.Minute      // how exactly it is written when a node was linked

	linkAtOnce = 8                // polls of one node that wait: a host has one, and some that broke off
	linkAgain  = 10 * time.Second // when to come back that have none
)

// linkPace is how often one node may ask; a host asks once a second at most, but
// for what is new.
var linkPace = pace{every: time.Second, burst: 60}

// linkSoon is after how many seconds a host asks again.
func linkSoon() int { return 1 + rand.IntN(3) }

// LinkNext answers when there is a newer declaration or an order, or when its
// time is over.
func (s session) LinkNext(ctx context.Context, p api.LinkPoll) (api.LinkResponse, error) {
	q, err := s.Arrive(s.by, p)
	if err != nil {
		return api.LinkResponse{}, err
	}
	defer q.Leave()
	if p.Busy {
		return api.LinkResponse{NextSeconds: int(api.LinkBusyInterval / time.Second)}, nil
	}
	a, err := q.wait(ctx)
	if err != nil && ctx.Err() != nil { // this control plane ends; the next is to be asked soon
		return api.LinkResponse{NextSeconds: linkSoon()}, nil
	}
	return a, err
}

func (q *Poll) wait(ctx context.Context) (api.LinkResponse, error) {
	news, leave, err := q.c.watch.join(ctx, q.by.NodeID)
	if err != nil {
		return api.LinkResponse{}, err
	}
	defer leave()
	over := time.NewTimer(linkWait + rand.N(10*time.Second))
	defer over.Stop()
	for ended := false; ; {
		a, tells, err := q.Look(ctx)
		if err != nil || tells || ended || ctx.Err() != nil {
			return a, err
		}
		select {
		case <-news:
		case <-over.C:
			ended = true
		case <-ctx.Done():
		}
	}
}

// A Poll is a host that asks what is new, and may wait for it. Its node counts
// as linked until it leaves.
type Poll struct {
	c     *Control
	by    api.Caller
	said  api.LinkPoll
	leave func()
}

// Arrive notes a poll. Whoever has a clock of its own, as a simulation does,
// looks again when Woken names the node; LinkNext does for all others.
func (c *Control) Arrive(by api.Caller, p api.LinkPoll) (*Poll, error) {
	for field, text := range map[string]string{"version": p.Version, "boot_id": p.BootID} {
		if err := checkText(field, text); err != nil {
			return nil, err
		}
	}
	if err := checkGeneration("holds", p.CurrentGeneration); err != nil {
		return nil, err
	}
	lasting := p
	lasting.Busy, lasting.Missed = false, false // which are nothing to remember
	leave, err := c.presence.arrive(c.now, by.NodeID, lasting)
	if err != nil {
		return nil, err
	}
	return &Poll{c, by, p, leave}, nil
}

// Look is what there is to answer now; unless it tells anything new, the poll
// may wait. What its host was told before is in the answer, too: it may not have
// heard it.
func (q *Poll) Look(ctx context.Context) (a api.LinkResponse, tells bool, err error) {
	n, err := q.c.store.PendingUpdates(ctx, q.by.NodeID, q.said.CurrentGeneration)
	if err != nil {
		return a, false, err
	}
	a = api.LinkResponse{Generation: n.Generation, Declaration: n.Declaration, NextSeconds: linkSoon()}
	untold := false
	for _, o := range n.Commands {
		kind := o.Kind
		if kind == api.CommandReboot || kind == api.CommandRebootDrained {
			if o.DeliveredAt != nil {
				back, err := q.back(ctx)
				if err != nil {
					return a, false, err
				}
				if back {
					return q.Look(ctx) // without what is over
				}
			}
			kind = api.CommandReboot
		}
		a.Commands, untold = append(a.Commands, kind), untold || o.DeliveredAt == nil
	}
	if untold {
		err = q.c.store.MarkCommandsDelivered(ctx, q.c.now(), q.by, q.said.BootID)
	}
	again := q.said.Missed && len(a.Commands) > 0
	return a, untold || again || n.Declaration != nil, err
}

// back ends the order to restart of a machine that was restarted.
func (q *Poll) back(ctx context.Context) (back bool, err error) {
	if back, err = q.c.store.HasRebooted(ctx, q.by.NodeID, q.said.BootID); err != nil || !back {
		return false, err
	}
	return true, q.c.store.RecordReboot(ctx, q.c.now(), q.by, q.said.BootID)
}

// Leave ends the poll.
func (q *Poll) Leave() { q.leave() }

// says books that the node's host says something of itself, or refuses it.
func (s session) says() error { return s.talk.take(s.now(), s.by.NodeID) }

func (s session) LinkReport(ctx context.Context, r resource.Report) error {
	if err := s.says(); err != nil {
		return err
	}
	if err := cmp.Or(checkGeneration("generation", r.Generation), checkGeneration("taken_back", r.Reverted)); err != nil {
		return err
	}
	if len(r.Lines) > 2*resource.MaxResources {
		return api.Invalid("lines", "a report has at most %d lines", 2*resource.MaxResources)
	}
	if err := checkText("version", r.Version); err != nil {
		return err
	}
	return s.store.SaveReport(ctx, s.now(), s.by, r)
}

func (s session) LinkProfile(ctx context.Context, p api.Profile) error {
	if err := s.says(); err != nil {
		return err
	}
	if err := checkProfile(p); err != nil {
		return err
	}
	return s.store.SaveProfile(ctx, s.now(), s.by, p)
}

func (s session) LinkHardware(ctx context.Context, h api.Hardware) error {
	if err := s.says(); err != nil {
		return err
	}
	if err := inventory.CheckHardware(h); err != nil {
		return api.Invalid("hardware", "%v", err)
	}
	return s.store.SaveHardware(ctx, s.now(), s.by, h)
}

func (s session) SetLinkOwned(ctx context.Context, owned []resource.Owned) error {
	if err := s.says(); err != nil {
		return err
	}
	if len(owned) > 2*resource.MaxResources {
		return api.Invalid("owned", "a host answers for at most %d resources", 2*resource.MaxResources)
	}
	return s.store.SaveOwned(ctx, s.now(), s.by, owned)
}

func (s session) LinkOwned(ctx context.Context) ([]resource.Owned, error) {
	o, err := s.store.NodeOwned(ctx, s.by.NodeID)
	return o.Owned, err
}

func (s session) SetLinkHealth(ctx context.Context, all []api.PlacementHealth) error {
	if err := s.says(); err != nil {
		return err
	}
	if len(all) > resource.MaxChecks {
		return api.Invalid("health", "a host checks at most %d placements", resource.MaxChecks)
	}
	for _, p := range all {
		for field, text := range map[string]string{"id": p.ID, "reason": p.Reason} {
			if err := checkText(field, text); err != nil {
				return err
			}
		}
	}
	now, node := s.now(), s.by.NodeID
	tells := s.flaps.may(now, node)
	changes, err := s.store.SaveHealth(ctx, now, s.by, all, tells)
	if err == nil {
		s.flaps.changed(now, node, changes, tells)
	}
	return err
}

func (s session) LinkKey(ctx context.Context) (k api.LinkKey, err error) {
	if err := s.says(); err != nil {
		return k, err
	}
	k.APIKey, err = s.store.IssuePendingKey(ctx, s.now(), s.by)
	return k, err
}

// A presence knows which nodes are linked here. What it knows is written in
// batches: of what a crash loses, the next poll tells again.
type presence struct {
	mu    sync.Mutex
	nodes map[string]*present
}

type present struct {
	polls      int // that wait now
	asked      debt
	last, kept time.Time
	said       api.LinkPoll
	changed    bool
}

// arrive notes a poll that comes; what it returns, that it goes. A node that asks
// as often as no host does is refused: its certificate was copied, as with a disk
// image, or its host is ill.
func (p *presence) arrive(now func() time.Time, node string, said api.LinkPoll) (leave func(), err error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	n := p.nodes[node]
	if n == nil {
		n = new(present)
		p.nodes[node] = n
	}
	wait := linkPace.wait(n.asked, now())
	if n.polls >= linkAtOnce {
		wait = max(wait, linkAgain)
	}
	if wait > 0 {
		q := api.Problemf(api.CodeTooMany, "node %s asks more often than one host does: are there machines that share its certificate, as copies of one disk do? muster node retire or muster registration disable ends it, and each enrols for itself", node)
		q.RetryAfter = int((wait + time.Second - 1) / time.Second)
		return nil, q
	}
	n.asked = linkPace.add(n.asked, now())
	n.polls++
	n.changed = n.changed || n.said != said
	n.last, n.said = now(), said
	return func() {
		p.mu.Lock()
		defer p.mu.Unlock()
		n.polls--
		n.last = now()
	}, nil
}

// due are the nodes of which the store must hear.
func (p *presence) due(now time.Time) (seen []delivery.NodeSeen) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for id, n := range p.nodes {
		if n.polls > 0 {
			n.last = now
		}
		if n.changed || n.last.Sub(n.kept) >= linkKept {
			seen = append(seen, delivery.NodeSeen{NodeID: id, At: n.last, Poll: n.said})
		}
	}
	return seen
}

// done notes what the store has heard, and forgets who is gone.
func (p *presence) done(now time.Time, seen []delivery.NodeSeen) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, s := range seen {
		n := p.nodes[s.NodeID]
		if n == nil {
			continue // it went, and was forgotten with an earlier part
		}
		n.kept, n.changed = s.At, n.said != s.Poll
	}
	for id, n := range p.nodes {
		if n.polls == 0 && !n.changed && now.Sub(n.last) > linkGrace {
			delete(p.nodes, id)
		}
	}
}

// show says of a node whether it is linked, by what is known here and what the
// store knows from others.
func (p *presence) show(now time.Time, node *api.Node) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if n := p.nodes[node.ID]; n != nil {
		at := n.last
		if n.polls > 0 {
			at = now
		}
		if node.Link == nil || node.Link.LastLinked.Before(at) || node.Link.LastLinked.Sub(now) > linkGrace {
			node.Link = &api.NodeLink{LastLinked: at, CurrentGeneration: n.said.CurrentGeneration, Version: n.said.Version, Capability: n.said.Capability}
		}
	}
	if node.Link != nil {
		// A time to come is of a clock that was ahead, and tells nothing.
		node.Link.Linked = now.Sub(node.Link.LastLinked).Abs() < linkGrace && node.State != api.NodeDecommissioned && node.Policy != api.PolicyExpunged
		if at := node.Link.LastLinked; node.LastSeen == nil || node.LastSeen.Before(at) {
			node.LastSeen = &at
		}
	}
}

// linksAtOnce is how many nodes are written down in one transaction.
const linksAtOnce = 500

// KeepLinks writes down who is linked, and tells who is away. After a start
// hosts have the time to come before any is called away.
func (c *Control) KeepLinks(ctx context.Context) error {
	now := c.now()
	seen := c.presence.due(now)
	for len(seen) > 0 {
		n := min(len(seen), linksAtOnce)
		if err := c.store.SaveLinks(ctx, now, seen[:n]); err != nil {
			return err
		}
		c.presence.done(now, seen[:n])
		seen = seen[n:]
	}
	if now.Sub(c.opened) < linkGrace {
		return nil
	}
	_, err := c.store.EmitDisconnected(ctx, now)
	return err
}
