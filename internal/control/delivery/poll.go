package delivery

import (
	"context"
	"encoding/json"
	"math/rand/v2"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/power"
	"muster.internal/internal/control/presence"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/lifecycle"
)

// mustWithholdRetire reports whether the command to retire must not be delivered yet. A retiring agent removes
// everything without asking. So the command waits while resources that were declared directly on the node, not
// by a module, hold data, or while the node has a placement whose application must agree before it stops.
// The data was already checked when the node's removal began, but the agent may since have reverted to an
// older declaration that holds data.
func (q *Poll) mustWithholdRetire(ctx context.Context) (bool, error) {
	own, err := db.Load(ctx, q.service.Read, "checking for own data", func(r *db.ReadTx) (blueprint.Own, error) {
		return q.service.FindOwnInEffect(r, q.by.NodeID)
	})
	if err != nil {
		return false, err
	}
	if len(own.Data()) > 0 {
		return true, nil
	}
	_, target, err := q.service.planning.LoadTarget(ctx)
	if err != nil {
		return false, err
	}
	return target != nil && blueprint.MustAskBeforeRemoval(target, q.by.NodeID), nil
}

// Timing and limits of agents' long polls.
const (
	// A poll lasts for linkWait plus up to linkJitter. That is close to the limit, because polls that find
	// nothing are most of the cost of an idle fleet.
	linkWait   = api.MaxLinkWait - linkJitter - time.Second
	linkJitter = 8 * time.Second

	// waitingRebootInterval is how often a poll checks whether an order to reboot may be listed. Such a
	// reboot may wait for a booter to receive the node's boot record, and no event wakes the poll when the
	// booter has received it.
	waitingRebootInterval = 500 * time.Millisecond
)

// nextPollSeconds returns the jittered delay before an agent's next poll.
func nextPollSeconds() int { return 1 + rand.IntN(3) }

// AnswerKeepalive answers the poll of an agent that is busy applying a declaration. The response has only
// log requests, whether the node's quorum assignment has changed, and the orders if the agent has any.
func (q *Poll) AnswerKeepalive(ctx context.Context) (a api.LinkResponse, err error) {
	a.NextSeconds = int(api.LinkBusyInterval / time.Second)
	if a.Logs, err = q.logRequests(ctx); err != nil {
		return a, err
	}
	if len(q.request.Orders) > 0 {
		if _, err := q.addOrders(ctx, &a, true); err != nil {
			return a, err
		}
	}
	if q.request.Quorum != "" {
		version, err := q.service.quorums.QuorumVersion(ctx, q.by.NodeID)
		if err != nil {
			return a, err
		}
		a.Quorum = version != q.request.Quorum
	}
	return q.service.withTime(a), nil
}

// checkpointFor returns the signed checkpoint of the audit log to send with a response. If the response tells
// the node to change something, the checkpoint must include that change's audit entry. If the database is later
// restored from a backup that lacks the change, the node's checkpoint then reveals the loss.
func (q *Poll) checkpointFor(ctx context.Context, a api.LinkResponse) (string, error) {
	switch history := q.service.History; {
	case hasOwnNews(a):
		return history.Checkpoint(ctx)
	case len(a.Shared) > 0: // the whole fleet gets this update, and shares one read
		return history.CheckpointSince(ctx, q.service.shared.view.Load().loadedAt)
	default:
		return history.RecentCheckpoint(ctx)
	}
}

// hasOwnNews reports whether a response has news other than updates of the DNS zone or the overlay's peers.
func hasOwnNews(a api.LinkResponse) bool {
	a.Shared = nil
	return a.HasNews()
}

// withTime adds the control plane's time to a response that has log requests. Each request carries a ticket
// whose expiry is stated by the control plane's clock, which may differ from the node's.
func (s *Service) withTime(a api.LinkResponse) api.LinkResponse {
	if len(a.Logs) > 0 {
		a.Time = s.Now().UTC()
	}
	return a
}

// A Poll is an agent's request for updates. The node counts as connected until End is
// called.
type Poll struct {
	service *Service
	by      api.Caller
	request api.LinkPoll
	handle  *presence.Poll

	wasChecked     bool            // Check has run before, so the agent's state as given in the request may be outdated
	isIdle         bool            // the last Check found nothing, and only an audited change can alter that; see idleCache
	rebootWaits    bool            // the last Check withheld an order to reboot
	sharedOutdated <-chan struct{} // closed once the DNS zone or the overlay's peer list has changed since the last Check
	missedTurn     bool            // the last checkInTurn got no turn in the queue, and so did not call Check
}

// BeginPoll registers an agent's long poll. Most callers use LinkNext instead, which also does the waiting.
// A simulation with its own clock calls BeginPoll, and must then call Check whenever NodeToWake returns the
// node, the last plan lists the node in Probes, or the DNS zone or the overlay's peer list has changed.
// If the error is a MissingDocuments, the caller must send that as api.LinkResponse.Missing. It must answer
// a poll that has Busy set with AnswerKeepalive.
func (s *Service) BeginPoll(ctx context.Context, by api.Caller, p api.LinkPoll) (*Poll, error) {
	// Refuse an agent that is too old before its node counts as connected, so that nothing relies on the node.
	if err := p.CheckCapability(); err != nil {
		return nil, err
	}
	if p.Load != nil {
		load := *p.Load
		load.ObservedAt = s.Now().UTC()
		p.Load = &load
	}
	skew := api.ClockSkew(p.Time, s.Now()) // measured first, so that waiting for the database adds no error
	recovery, err := s.History.Recent(ctx) // read first, because a change of the mode empties the generationCache
	if err != nil {
		return nil, err
	}
	stored, err := s.findReturn(ctx, by.NodeID, p)
	if err != nil {
		return nil, err
	}
	generation, refusal, err := s.checkPollGeneration(ctx, by, p, recovery.Active, stored)
	if err != nil {
		return nil, err
	}
	p.CurrentGeneration = generation
	// A node must not count as connected while its stored documents are out of date.
	if err := s.checkSkipped(ctx, by, p); err != nil {
		return nil, err
	}
	handle, err := s.trackPoll(ctx, by.NodeID, p, skew, stored)
	if err != nil {
		return nil, err
	}
	if handle.RevealsCopy {
		if err := s.recordCopy(ctx, by); err != nil {
			handle.End()
			return nil, err
		}
	}
	if refusal != nil { // returned only after trackPoll, so that the node still counts as connected
		handle.End()
		return nil, refusal
	}
	p.Skipped = nil // frees their memory while the poll waits
	return &Poll{service: s, by: by, request: p, handle: handle}, nil
}

// Check returns the current response and reports whether it contains anything new; if
// not, the poll may keep waiting. The response repeats commands that were already
// delivered, in case the agent missed them.
func (q *Poll) Check(ctx context.Context) (a api.LinkResponse, hasUpdate bool, err error) {
	if err := q.saveProbeAnswer(ctx); err != nil {
		return a, false, err
	}
	n, err := q.service.PendingUpdates(ctx, q.by.NodeID, q.request.CurrentGeneration)
	if err != nil {
		return a, false, err
	}
	if n.Declaration != nil {
		q.service.generations.raise(q.by.NodeID, n.Generation)
		q.dropPauseFields(n.Declaration)
		if err := q.guardNewMeanings(ctx, n.Declaration); err != nil {
			return a, false, err
		}
	}
	if n.Rebooting {
		rebooted, err := q.completeReboot(ctx)
		if err != nil {
			return a, false, err
		}
		if rebooted {
			return q.Check(ctx) // check again without the completed command
		}
	}

	// Add whatever differs from the state that the agent described in its request.
	a = api.LinkResponse{Generation: n.Generation, Declaration: n.Declaration, NextSeconds: nextPollSeconds()}
	if a.Pause, err = q.syncPause(ctx, n.pause); err != nil {
		return a, false, err
	}
	if err := q.service.loadShared(ctx, n.Target); err != nil {
		return a, false, err
	}
	q.saveZoneVersionIfAwaited()
	a.Shared = q.sharedUpdates() // of the DNS zone and the overlay's peer list
	// Leave out the erasures that the agent is already running.
	a.Erasures = slices.DeleteFunc(n.Erasures, func(e api.ErasureRequest) bool { return strings.Contains(q.request.Erasing, e.ID) })
	if n.BurnIn.ID != q.request.BurnIn {
		a.BurnIn = &n.BurnIn
	}
	if n.hasBMCOrder {
		if a.BMC, err = power.FollowBMCOrder(ctx, q.service.Core, q.by, q.request); err != nil {
			return a, false, err
		}
	}
	a.Quorum = n.QuorumVersion != q.request.Quorum
	if n.LogsRequested {
		if a.Logs, err = q.logRequests(ctx); err != nil {
			return a, false, err
		}
	}
	if a.SSHKeys, err = q.changedSSHKeys(ctx); err != nil {
		return a, false, err
	}

	ordersChanged, err := q.addOrders(ctx, &a, n.hasCommands)
	if err != nil {
		return a, false, err
	}
	q.wasChecked = true
	undelivered, err := q.addCommands(ctx, &a, &n)
	if err != nil {
		return a, false, err
	}
	if len(undelivered) > 0 {
		if err := q.service.MarkCommandsDelivered(ctx, q.service.Now(), q.by, q.request.BootID, undelivered); err != nil {
			return a, false, err
		}
	}

	// A node with a quorum assignment is never idle, because not every change of an assignment is audited.
	mayChange := n.hasWork || n.LogsRequested || n.QuorumVersion != ""
	q.isIdle = !mayChange && !hasOwnNews(a)

	// Commands that were delivered before do not end the poll, unless the agent may have missed a response.
	unseen := a
	unseen.Orders = nil
	if len(undelivered) == 0 && !q.request.Missed {
		unseen.Commands = nil
	}
	a.Probe = q.handle.TakeProbeRequest()
	hasRequest := a.Probe || len(a.Logs) > 0
	if hasRequest || ordersChanged {
		a.NextSeconds = 1 // a request for a probe or for logs must not delay the next update, nor an order its report
	}
	return a, unseen.HasNews() || ordersChanged || hasRequest, nil
}

// addCommands adds to the response those pending commands that may be delivered now. It returns the kinds of
// the added commands that have never been delivered before.
func (q *Poll) addCommands(
	ctx context.Context, a *api.LinkResponse, n *PendingUpdates,
) (undelivered []api.CommandKind, _ error) {
	a.GiveUp = n.GiveUp
	for _, c := range n.Commands {
		switch {
		case hasExpired(c, q.service.Now()):
			continue // after an outage of musterd, a poll can arrive before the expiry task has deleted the command
		case c.Kind == api.CommandReboot:
			if err := q.saveRebootError(ctx, c); err != nil {
				return nil, err
			}
		case c.Kind == api.CommandRetire && c.DeliveredAt == nil:
			withheld, err := q.mustWithholdRetire(ctx)
			if err != nil {
				return nil, err
			}
			if withheld {
				continue
			}
		}
		a.Commands = append(a.Commands, c.Kind)
		if c.DeliveredAt == nil {
			undelivered = append(undelivered, c.Kind)
		}
	}
	return undelivered, nil
}

// changedSSHKeys returns the boot policy's SSH keys if they differ from the node's. It returns nil if they
// are the same, or if the node does not use the boot policy's keys.
func (q *Poll) changedSSHKeys(ctx context.Context) (*[]string, error) {
	if q.request.SSHKeysDigest == "" {
		return nil, nil
	}
	p, err := q.service.netboot.BootPolicy(ctx)
	if err != nil {
		return nil, err
	}
	if api.SSHKeysDigest(api.AuthorizedKeys(p.SSHKeys)) == q.request.SSHKeysDigest {
		return nil, nil
	}
	return new(append([]string{}, p.SSHKeys...)), nil // an empty list must not be encoded as null
}

// saveEvidence saves the node's connection state now rather than with the next batch,
// because the planner on any replica may be waiting for it.
func (q *Poll) saveEvidence(ctx context.Context) error {
	return q.service.SaveEvidence(ctx, q.service.Now(), q.handle.Seen(q.by.NodeID))
}

// MarkBroken records that the agent closed the poll's connection. The agent has either
// died or has a change to report, so the planner must no longer rely on its last health probe.
func (q *Poll) MarkBroken(ctx context.Context) error {
	if !q.handle.MarkBroken() {
		return nil
	}
	return q.saveEvidence(ctx)
}

// completeReboot completes a reboot that has begun if the machine has rebooted, and reports whether it has.
func (q *Poll) completeReboot(ctx context.Context) (rebooted bool, err error) {
	if q.service.Presence.HasOverlapped(q.by.NodeID, q.request.BootID) {
		return false, nil // the boot ID differs because this is a copy of the machine, and not because of a reboot
	}
	if rebooted, err = q.service.HasRebooted(ctx, q.by.NodeID, q.request.BootID); err != nil {
		return false, err
	}
	if !rebooted {
		return false, nil
	}
	return true, q.service.RecordReboot(ctx, q.service.Now(), q.by, q.request.BootID)
}

// End ends the poll.
func (q *Poll) End() { q.handle.End() }

// NodeToWake returns the node whose poll an audit entry should wake, if any.
func NodeToWake(e api.AuditEntry) (node string, wakes bool) {
	// An entry about a guest's serial console has the placement as its subject, and the node in its detail.
	if e.Action == power.ActionOpenSerialConsole && strings.HasPrefix(e.Subject, "placement/") {
		var guest struct {
			Node string `json:"node_id"`
		}
		err := json.Unmarshal([]byte(e.Detail), &guest)
		return guest.Node, err == nil
	}
	id, isNode := strings.CutPrefix(e.Subject, "node/")
	if !isNode {
		return id, false
	}
	switch e.Action {
	case store.ActionDeclare, store.ActionCommand, store.ActionCommandCanceled, power.ActionReadLogs:
		return id, true
	case actionPauseConfig, actionResumeConfig, actionExpirePause, store.ActionOrderBMCPassword:
		return id, true
	case store.ActionApproveErasure, string(lifecycle.ReleaseErasure):
		return id, true
	case string(lifecycle.Quiesced): // a reboot or patch that waited for the drain may now proceed
		return id, true
	}
	return id, store.IsBurnInAction(e.Action)
}

// wakePolls wakes the polls of the nodes that the entries concern.
func (s *Service) wakePolls(_ context.Context, entries []api.AuditEntry) {
	for _, e := range entries {
		if id, wakes := NodeToWake(e); wakes {
			s.Watcher.Wake(id)
		}
		if e.Subject == store.BootPolicySubject() { // the boot policy's SSH keys concern every node
			s.Watcher.WakeAll()
		}
	}
}
