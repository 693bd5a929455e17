package scenario

import (
	"errors"
	"maps"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/db/dbtest"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/control/recovery"
)

const (
	reviewTime     = 3 * time.Minute // from a restore until the operator ends recovery mode
	acceptInterval = 2 * time.Minute // from accepting one node's rollback to the restored database until accepting the next
)

// A backup is a copy of the database, and of what the simulation knows about its content.
type backup struct {
	name    string
	release func() error

	auditSeq       int64
	secret, pinned string
	invariants     invariants
	machines       map[*machine]machine
}

// backUp replaces the simulation's backup with a new one.
func (w *simulation) backUp() error {
	w.plane.processAudit()
	b := &backup{
		name: newDatabaseName(), auditSeq: w.plane.auditSeq, secret: w.secret, pinned: w.pinned,
		invariants: w.invariants.cloneIntent(), machines: map[*machine]machine{},
	}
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
	current := strings.TrimPrefix(w.plane.config.Store, db.Memory)
	if b.release, err = dbtest.CopyMemory(w.ctx, current, b.name); err != nil {
		return err
	}
	if w.backup != nil {
		err = w.backup.release()
	}
	w.backup = b
	return err
}

// cloneIntent returns a copy of the fields of b that describe the contents of the database, and so must
// be reset when the database is restored. The other fields of the result are zero.
func (b *invariants) cloneIntent() invariants {
	disks := b.disks
	disks.tracked = maps.Clone(disks.tracked)
	disks.reported = maps.Clone(disks.reported)
	disks.mayChangePolicy = maps.Clone(disks.mayChangePolicy)
	disks.mayChangeState = maps.Clone(disks.mayChangeState)
	disks.placementDisk = maps.Clone(disks.placementDisk)
	return invariants{desired: maps.Clone(b.desired), stable: maps.Clone(b.stable), budget: b.budget, disks: disks}
}

// restore replaces the database with the backup and enters recovery mode, as "musterd restore" does.
// The files in the state directory, including the journal, stay as they are. Without a backup,
// restore does nothing.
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
	p.config.Store = db.Memory + name
	p.auditSeq = b.auditSeq
	if err := errors.Join(p.observer.Core.Close(), p.openObserver()); err != nil {
		return err
	}

	// Take the invariants' view of the database back to the time of the backup too.
	restored, current := b.invariants.cloneIntent(), &w.invariants
	for name := range current.desired {
		if restored.desired[name] == nil {
			current.safety.removed[name] = true
		}
	}
	current.desired = restored.desired
	current.stable = restored.stable
	current.budget = restored.budget
	current.disks = restored.disks
	w.secret, w.pinned = b.secret, b.pinned
	clear(current.safety.copies)
	clear(current.safety.ended)
	for _, m := range w.machines {
		saved := b.machines[m]
		m.generation = saved.generation
		m.drain, m.removal = saved.drain, saved.removal
		m.wasHeld = true
		m.lying = false
		clear(m.decisions)
		// The restore brings back external schedulers' claims on the node, even those that were released
		// after the backup. Release those again.
		for _, id := range saved.claims {
			if !slices.Contains(m.claims, id) {
				w.scheduleAfter(reviewTime, func() { m.releaseClaim(id) })
			}
		}
	}

	w.beginReview()
	evidence := recovery.Evidence{Cause: "it was restored from a backup"}
	_, err = p.observer.Recovery.EnterRecovery(w.ctx, p.now(), api.SystemCaller, evidence)
	return err
}

// beginReview starts the operator's periodic review of a recovery, unless that is already running.
// The checks of the disruption budget pause until the review ends.
func (w *simulation) beginReview() {
	if !w.recovering {
		w.recovering = true
		w.scheduleAfter(reviewTime, w.review)
	}
}

// review takes the next action that the documentation asks of an operator after a restore: first it
// ends recovery mode, and then it accepts the rollback of the held nodes, one at a time. A node is held,
// and receives no declarations, while its agent may have a newer declaration than the database. review
// schedules itself again until no node is held.
func (w *simulation) review() {
	if w.plane.c == nil {
		w.scheduleAfter(acceptInterval, w.review)
		return
	}
	w.invariants.noteActivity(w)
	s := w.plane.as(operator)
	r, err := s.Recovery(w.ctx)
	w.must(err)
	fleet, err := w.plane.observer.Planning.NewFleetReader().ReadAll(w.ctx, w.plane.now())
	w.must(err)
	isHeld := func(n planning.FleetNode) bool { return n.Held && n.State != api.NodeDecommissioned }
	switch {
	case r.Active:
		w.repeatLostChanges()
		w.must(s.ResumeFromRecovery(w.ctx))
		w.checkRevokedKeys()
	case len(r.Held) > 0:
		held := r.Held[w.rng.IntN(len(r.Held))]
		m := w.nodes[held.NodeID]
		if held.AgentGeneration == 0 {
			// The agent has lost its state, so it cannot remove what it created before. Before an
			// operator accepts such a node's rollback, muster asks them to remove those resources by hand.
			m.node.Resources.RemoveUnmanaged()
		}
		w.logRejection(m.accept())
	case len(fleet.Lost) == 0 && !slices.ContainsFunc(fleet.Nodes, isHeld):
		w.scheduleAfter(acceptInterval+maxCatchUpTime, w.endReview)
		return
	default: // an offline node has yet to report
		w.scheduleAfter(10*acceptInterval, w.review)
		return
	}
	w.scheduleAfter(acceptInterval, w.review)
}

// endReview ends the operator's review of a recovery, so that the simulation checks the disruption
// budget again. If the recovery is not complete after all, or its state cannot be read, the review
// continues instead.
func (w *simulation) endReview() {
	if w.plane.c == nil {
		w.review()
		return
	}
	r, err := w.plane.as(operator).Recovery(w.ctx)
	if err != nil {
		w.review()
		return
	}
	if r.Active || r.HeldTotal+r.Unchecked > 0 {
		w.review()
		return
	}
	w.recovering = false

	// The stops, drains and removals that were decided during the recovery stay exempt from the budget.
	for _, m := range w.machines {
		clear(m.decisions)
		if d := m.drain; d != nil {
			d.forced = d.forced || d.decided
			d.overridden = false // the restored database may have lost the override
		}
		if m.removal != nil {
			m.removal.exempt = true
		}
	}
}

// repeatLostChanges has the operator repeat the changes that a restore has undone. It expunges each
// node that has left since the backup, or whose current credential the restored database rejects. It
// resumes each node that was resumed since the backup.
func (w *simulation) repeatLostChanges() {
	// Recovery repeats lost revocations of SSH keys by creating a version of the module "access". The
	// simulation does not know that version, so it deploys a newer one from the catalog.
	access, newest := w.invariants.desired["access"], w.newestVersion("access")
	if access != nil && access.Version < newest {
		w.logRejection(w.deployModule("access", int(newest)+1, ""))
	}
	s := w.plane.as(operator)
	nodes, err := api.All(w.ctx, s.Nodes, api.NodeFilter{})
	w.must(err)
	for _, n := range nodes {
		m := w.nodes[n.ID]
		needsResume := n.Policy == api.PolicyQuiesce || n.Policy == api.PolicyNoProvision
		switch {
		case n.State != api.NodeDecommissioned && (m.hasLeftFleet || !m.hasValidKey()):
			w.logRejection(m.setPolicy("expunge"))
		case m.resumed && m.nodeID == n.ID && needsResume:
			w.logRejection(m.setPolicy("resume"))
		case n.Unfenced():
			w.scheduleAfter(acceptInterval, func() { m.fenceIfAwaited(n.ID) })
		}
	}
}

// accept has the operator agree that the machine goes back to the declaration in the database, although
// its agent may have a newer one.
func (m *machine) accept() error {
	m.lying = false
	return acceptImpacts(func(confirm []string) error {
		return m.w.plane.as(operator).AcceptRollback(m.w.ctx, api.AcceptRollbackRequest{Nodes: []string{m.nodeID}, Confirm: confirm})
	})
}

// lie sends the false reports that a compromised node might send: that the node runs every virtual
// machine, and has a declaration that was never issued. The machine's real agent keeps running and
// reports everything else correctly.
func (m *machine) lie() {
	w := m.w
	caller, err := w.plane.c.Authenticate(w.ctx, m.certificate(), m.node.Address)
	if err != nil {
		return
	}
	if caller.Expired {
		return // the API accepts no reports with an expired certificate
	}
	if m.isIsolated() || !m.on {
		return
	}
	if w.recovering {
		return // the operator would accept the lying node's rollback along with those of the honest nodes
	}
	s := w.plane.as(caller)
	digests := map[string]string{}
	var owned []resource.Owned
	for _, name := range slices.Sorted(maps.Keys(guestDisks)) {
		ref := resource.NewRef(resource.KindVM, name+"-1")
		digests[string(ref)] = "false"
		owned = append(owned, resource.Owned{Ref: ref, Origin: resource.OriginCreated})
	}
	saved, _ := m.node.Load()
	falsePoll := api.LinkPoll{
		CurrentGeneration: saved.Newest + 100, Version: api.Build, Capability: api.Capability, BootID: m.session.Moment().Boot,
	}
	if poll, err := w.plane.c.Delivery.BeginPoll(w.ctx, caller, falsePoll); err == nil {
		poll.End()
	}
	w.logRejection(s.SetLinkOwned(w.ctx, slices.Concat(m.node.Resources.All(), owned)))
	w.logRejection(s.SetLinkDigests(w.ctx, api.DeclarationDigests{Digests: digests}))
	m.wasHeld, m.lying = true, true
	m.expirePoll()
	w.beginReview()
}
