package scenario

import (
	"context"
	"errors"
	"net/http"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/turncheck"
)

// This file injects faults into patches and reboots, and checks that neither happens without an order.

// lockPackages has another program hold the package manager's lock for d.
func (m *machine) lockPackages(d time.Duration) {
	m.locks++
	m.w.scheduleAfter(d, func() {
		m.locks--
		m.w.invariants.noteActivity(m.w)
	})
}

// An orderedSystem implements orderjob.System.
type orderedSystem struct{ m *machine }

func (s orderedSystem) RebootObstacle() string {
	if s.m.locks > 0 {
		return "the package manager's lock"
	}
	return ""
}

func (s orderedSystem) CheckBoot(context.Context, api.Order, *turncheck.Check) {}

func (s orderedSystem) RemoveOldRoots(api.Order) error { return nil }

func (s orderedSystem) Reboot() error {
	s.m.checkPermitted(api.CommandRebootDrained)
	if countDown(&s.m.failedReboot) {
		return errors.New("reboot.target is masked")
	}
	return s.m.Reboot()
}

// beginInstallation waits for the package manager's lock and then for the permission, as the real driver does.
func (m *machine) beginInstallation() error {
	for m.locks > 0 {
		m.orders.WaitFor(orderedSystem{m}.RebootObstacle())
		if err := m.kernel.Sleep(m.orders.Abandoned(), 2*time.Second); err != nil {
			return err
		}
	}
	m.orders.WaitFor("")
	if err := m.orders.Permit(); err != nil {
		return err
	}
	m.checkPermitted(api.CommandPatchDrained)
	return nil
}

// losesPermission reports whether the step "lose_permission" takes away the response to the request r.
func (m *machine) losesPermission(r *http.Request) bool {
	return r.URL.Path == api.OpLinkPermission.Path() && countDown(&m.lostPermission)
}

// checkPermitted fails unless the database has an order of this kind for the machine, and shows it as begun.
func (m *machine) checkPermitted(kind api.CommandKind) {
	w := m.w
	if w.recovering || m.hasLeftFleet {
		return // a restore or an expunge may have deleted the order since it was permitted
	}
	n, err := w.plane.observer.Nodes.LoadNode(w.ctx, m.nodeID)
	w.must(err)
	if !slices.ContainsFunc(n.Commands, func(c api.NodeCommand) bool { return c.Kind == kind && c.Unstoppable }) {
		w.fail("%s is about to %s, but has no order that has begun", m.name, kind.Describe())
	}
}

// checkPermission fails if the audit entry e lets a node install updates or reboot although no rollout has a
// turn in progress on it, or it is not drained.
func (w *simulation) checkPermission(e api.AuditEntry) {
	if e.Action != store.ActionBeginOrder || w.recovering {
		return
	}
	active, err := api.All(w.ctx, w.plane.observer.Planning.Rollouts, api.RolloutFilter{Active: true})
	w.must(err)
	hasTurn := false
	for _, summary := range active {
		r, err := w.plane.observer.Planning.LoadRollout(w.ctx, summary.ID)
		w.must(err)
		hasTurn = hasTurn || slices.ContainsFunc(r.Nodes, func(n api.RolloutNode) bool {
			return store.NodeSubject(n.ID) == e.Subject && n.Step.InFlight() && w.nodes[n.ID].drain != nil
		})
	}
	if !hasTurn {
		w.fail("%s got a permission outside a turn", w.replaceIDs(e.Subject))
	}
}
