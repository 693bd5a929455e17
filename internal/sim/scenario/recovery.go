package scenario

import (
	"errors"
	"maps"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/db/dbtest"
	"muster.internal/internal/control/httpapi"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/control/recovery"
)

const (
	reviewTime     = 3 * time.Minute // from a restore until the operator resumes
	acceptInterval = 2 * time.Minute // between two accepted nodes
)

// A backup is a copy of the database, and of what the simulation knows about its content.
type backup struct {
	name    string
	release func() error

	feed           int64
	secret, pinned string
	invariants     invariants
	machines       map[*machine]machine
}

func (w *simulation) backUp() error {
	w.plane.processAudit()
	b := &backup{name: newDatabaseName(), feed: w.plane.feed, secret: w.secret, pinned: w.pinned, invariants: w.invariants.cloneIntent(),
		machines: map[*machine]machine{}}
	for _, m := range w.machines {
		saved := machine{generation: m.generation, claims: slices.Clone(m.claims)}
		if m.drain != nil {
			saved.drain = new(*m.drain)
		}
		if m.removal != nil {
			saved.removal = new(*m.removal)
		}
		b.machines[m] = saved
	}
	var err error
	if b.release, err = dbtest.CopyMemory(w.ctx, w.plane.config.Store[len(db.Memory):], b.name); err != nil {
		return err
	}
	if w.backup != nil {
		err = w.backup.release()
	}
	w.backup = b
	return err
}

// cloneIntent returns a copy of the parts that follow the database.
func (b *invariants) cloneIntent() invariants {
	disks := b.disks
	disks.tracked, disks.reported = maps.Clone(disks.tracked), maps.Clone(disks.reported)
	disks.causes, disks.placementDisk = maps.Clone(disks.causes), maps.Clone(disks.placementDisk)
	return invariants{desired: maps.Clone(b.desired), stable: maps.Clone(b.stable), budget: b.budget, disks: disks}
}

// restore replaces the database with the backup as musterd restore does, and keeps the journal.
func (w *simulation) restore() error {
	b, p := w.backup, &w.plane
	if b == nil {
		return nil
	}
	p.crash(10 * time.Second)
	name := newDatabaseName()
	release, err := dbtest.CopyMemory(w.ctx, b.name, name)
	if err != nil {
		return err
	}
	defer release()
	p.config.Store, p.feed = db.Memory+name, b.feed
	if err := errors.Join(p.anchor.Core.Close(), p.openAnchor()); err != nil {
		return err
	}
	was, now := b.invariants.cloneIntent(), &w.invariants
	for name := range now.desired {
		if was.desired[name] == nil {
			now.safety.removed[name] = true
		}
	}
	now.desired, now.stable, now.budget, now.disks = was.desired, was.stable, was.budget, was.disks
	w.secret, w.pinned = b.secret, b.pinned
	clear(now.safety.copies)
	clear(now.safety.ended)
	for _, m := range w.machines {
		saved := b.machines[m]
		m.generation, m.drain, m.removal, m.wasHeld = saved.generation, saved.drain, saved.removal, true
		m.lying = false
		clear(m.decisions)
		for _, id := range saved.claims {
			if !slices.Contains(m.claims, id) {
				w.scheduleAfter(reviewTime, func() { m.releaseClaim(id) })
			}
		}
	}
	w.beginReview()
	_, err = p.anchor.Recovery.EnterRecovery(w.ctx, p.now(), api.SystemCaller, recovery.Evidence{Cause: "it was restored from a backup"})
	return err
}

// beginReview has the operator look at the recovery every few minutes, until it is over.
func (w *simulation) beginReview() {
	if !w.recovering {
		w.recovering = true
		w.scheduleAfter(reviewTime, w.review)
	}
}

// review does the next thing that the documentation asks of an operator after a restore.
func (w *simulation) review() {
	if w.plane.c == nil {
		w.scheduleAfter(acceptInterval, w.review)
		return
	}
	w.invariants.noteActivity(w)
	s := w.plane.as(operator)
	r, err := s.Recovery(w.ctx)
	w.must(err)
	lost, err := w.plane.anchor.Planning.NewFleetReader().ReadAll(w.ctx, w.plane.now())
	w.must(err)
	switch {
	case r.Active:
		w.repeatLostChanges()
		w.must(s.ResumeFromRecovery(w.ctx))
		w.checkRevokedKeys()
	case len(r.Held) > 0:
		held := r.Held[w.rng.IntN(len(r.Held))]
		m := w.nodes[held.NodeID]
		if held.AgentGeneration == 0 { // as the preview asks
			m.node.Resources.RemoveUnmanaged()
		}
		w.logRejection(m.accept())
	case len(lost.Lost) == 0 && !slices.ContainsFunc(lost.Nodes, func(n planning.FleetNode) bool { return n.Held && n.State != api.NodeDecommissioned }):
		w.scheduleAfter(acceptInterval+maxCatchUpTime, w.endReview)
		return
	default: // an offline node has yet to report
		w.scheduleAfter(10*acceptInterval, w.review)
		return
	}
	w.scheduleAfter(acceptInterval, w.review)
}

// endReview resumes the checks of the budget, unless there is something new to review.
func (w *simulation) endReview() {
	if w.plane.c == nil {
		w.review()
		return
	}
	if r, err := w.plane.as(operator).Recovery(w.ctx); err != nil || r.Active || r.HeldTotal+r.Unchecked > 0 {
		w.review()
		return
	}
	w.recovering = false
	for _, m := range w.machines { // what was decided meanwhile is outside the budget as well
		clear(m.decisions)
		if m.drain != nil {
			m.drain.forced = m.drain.forced || m.drain.decided
		}
		if m.removal != nil {
			m.removal.exempt = true
		}
	}
}

// repeatLostChanges expunges the nodes that have left since the backup or whose credential it lacks,
// and resumes those that were resumed. It also replaces the version of the module access that
// recovery makes to repeat its revocations, which the catalog does not have.
func (w *simulation) repeatLostChanges() {
	if m, newest := w.invariants.desired["access"], w.newestVersion("access"); m != nil && m.Version < newest {
		w.logRejection(w.deployModule("access", int(newest)+1, ""))
	}
	s := w.plane.as(operator)
	nodes, err := api.All(w.ctx, s.Nodes, api.NodeFilter{})
	w.must(err)
	for _, n := range nodes {
		m := w.nodes[n.ID]
		_, rejected := w.plane.c.Authenticate(w.ctx, httpapi.Credentials{Bearer: m.key}, m.node.Address)
		switch {
		case n.State != api.NodeDecommissioned && (m.gone || rejected != nil):
			w.logRejection(m.setPolicy("expunge"))
		case m.resumed && m.nodeID == n.ID && (n.Policy == api.PolicyQuiesce || n.Policy == api.PolicyNoProvision):
			w.logRejection(m.setPolicy("resume"))
		case n.Unfenced():
			w.scheduleAfter(acceptInterval, func() { m.fenceIfAwaited(n.ID) })
		}
	}
}

// accept accepts the rollback of the machine's node.
func (m *machine) accept() error {
	m.lying = false
	return m.w.plane.as(operator).AcceptRollback(m.w.ctx, api.AcceptRollbackRequest{Nodes: []string{m.nodeID}})
}

// lie sends what a compromised node might: that it runs every guest, under a declaration that was
// never issued. In all else, its agent goes on telling the truth.
func (m *machine) lie() {
	w := m.w
	by, err := w.plane.c.Authenticate(w.ctx, httpapi.Credentials{Certificate: m.identity.Certificate}, m.node.Address)
	if err != nil || m.isIsolated() || !m.on || w.recovering { // an admin would accept it among the honest ones
		return
	}
	s, digests := w.plane.as(by), map[string]string{}
	var owned []resource.Owned
	for _, name := range slices.Sorted(maps.Keys(guestDisks)) {
		ref := resource.NewRef(resource.KindVM, name+"-1")
		digests[string(ref)], owned = "false", append(owned, resource.Owned{Ref: ref, Origin: resource.OriginCreated})
	}
	h, _ := m.session.Load()
	if poll, err := w.plane.c.Delivery.BeginPoll(w.ctx, by, api.LinkPoll{CurrentGeneration: h.Newest + 100, Version: api.Build, Capability: api.Capability,
		BootID: m.session.Moment().Boot}); err == nil {
		poll.End()
	}
	w.logRejection(s.SetLinkOwned(w.ctx, slices.Concat(m.node.Resources.All(), owned)))
	w.logRejection(s.SetLinkDigests(w.ctx, api.DeclarationDigests{Digests: digests}))
	m.wasHeld, m.lying = true, true
	m.expirePoll()
	w.beginReview()
}
