package control

import (
	"context"
	"errors"
	"slices"
	"strings"
	"sync"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/store"
)

// markConnected is a store.LinkFiller: it sets whether n's agent is connected.
func (c *Control) markConnected(n *api.Node) { c.presence.fillLink(c.now(), n) }

func (s session) QuorumStatus(ctx context.Context, f api.QuorumFilter) (api.QuorumStatus, error) {
	return s.store.QuorumStatus(ctx, f, s.markConnected)
}

func (s session) SetQuorumPolicy(ctx context.Context, c api.QuorumPolicyChange) (api.QuorumPolicy, error) {
	return s.store.SetQuorumPolicy(ctx, s.now(), s.by, c)
}

func (s session) RotateQuorum(ctx context.Context, name string, r api.RotateQuorumRequest) (api.Quorum, error) {
	if err := s.checkNotRecovering(ctx); err != nil { // the members may know of a newer epoch
		return api.Quorum{}, err
	}
	return s.store.RotateQuorum(ctx, s.now(), s.by, name, r, s.markConnected)
}

func (s session) AbortQuorumEpoch(ctx context.Context, name string, r api.AbortEpochRequest) (api.Quorum, error) {
	if err := s.checkNotRecovering(ctx); err != nil { // the epoch may have committed
		return api.Quorum{}, err
	}
	return s.store.AbortQuorumEpoch(ctx, s.now(), s.by, name, r, s.markConnected)
}

func (s session) QuorumCertificate(ctx context.Context, name string) (api.QuorumCertificate, error) {
	return s.store.QuorumCertificate(ctx, name)
}

func (s session) LinkQuorum(ctx context.Context, r api.QuorumReport) (api.QuorumAssignment, error) {
	if err := s.checkNotRecovering(ctx); err != nil {
		return api.QuorumAssignment{}, err
	}
	return s.store.SaveQuorumReport(ctx, s.now(), s.by, r)
}

// addQuorum adds a node's part in its quorum to d, whose other expunge steps must be set.
func (s session) addQuorum(ctx context.Context, d *api.NodeDetail) error {
	member, step, err := s.store.NodeQuorum(ctx, &d.Node, s.markConnected)
	d.Quorum = member
	if step != nil && len(d.ExpungeSteps) > 0 {
		d.ExpungeSteps = slices.Insert(d.ExpungeSteps, 2, *step) // after the credential
	}
	return err
}

// assignInterval is how often nodes without a quorum are reviewed if nothing was audited.
const assignInterval = 10 * time.Second

// A quorumLoop remembers when a replica last reviewed the nodes without a quorum.
type quorumLoop struct {
	mu   sync.Mutex
	head int64
	at   time.Time
}

// AdvanceQuorums proposes, commits and aborts the epochs that are due, and assigns new nodes to
// quorums. Every replica runs it.
func (c *Control) AdvanceQuorums(ctx context.Context) error {
	l := &c.quorums
	l.mu.Lock()
	defer l.mu.Unlock()
	// The quorums come first, because a new policy may change which nodes they admit.
	failed := c.store.AdvanceEpochs(ctx, c.now(), c.markConnected)
	head, err := c.store.ChangeHead(ctx)
	if now := c.now(); err == nil && (head != l.head || now.Sub(l.at).Abs() >= assignInterval) {
		if err = c.store.AssignQuorums(ctx, now); err == nil {
			l.head, l.at = head, now
		}
	}
	return errors.Join(failed, err)
}

// wakeMembers wakes the polls that an audit entry about a quorum concerns.
func (w *feedWatcher) wakeMembers(ctx context.Context, e api.AuditEntry) {
	name, isQuorum := strings.CutPrefix(e.Subject, store.QuorumSubject(""))
	if !isQuorum {
		return
	}
	ids, err := w.c.store.QuorumNodeIDs(ctx, name)
	if err != nil {
		w.wakeAll()
	}
	for _, id := range ids {
		w.wake(id)
	}
}
