package delivery

import (
	"context"
	"encoding/json"
	"errors"
	"math/rand/v2"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/netboot"
	"muster.internal/internal/control/power"
	"muster.internal/internal/control/presence"
	"muster.internal/internal/control/ratelimit"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/lifecycle"
)

// mustHoldRetire reports whether the node has own data, or a placement whose application must be asked before
// it stops. A retiring agent would remove either unasked. A removal does not start with own data, but a revert can bring it back.
func (q *Poll) mustHoldRetire(ctx context.Context) (bool, error) {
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
	return err == nil && target != nil && blueprint.MustAskBeforeRemoval(target, q.by.NodeID), err
}

// Timing and limits of agents' long polls.
const (
	linkWait = 45 * time.Second // long poll duration, plus up to 10 s of jitter

	// waitingRebootInterval is how often a poll checks a reboot that waits for a booter.
	// Booters' positions are not in the change feed, so nothing wakes the poll.
	waitingRebootInterval = 500 * time.Millisecond
)

// nextPollSeconds returns the jittered delay before an agent's next poll.
func nextPollSeconds() int { return 1 + rand.IntN(3) }

// LinkNext waits until there is a newer declaration or a command for the node, or the
// poll times out.
func (op Operations) LinkNext(ctx context.Context, p api.LinkPoll) (api.LinkResponse, error) {
	q, err := op.BeginPoll(ctx, op.by, p)
	if err != nil && ctx.Err() != nil { // shutting down: have the agent poll again soon
		return api.LinkResponse{NextSeconds: nextPollSeconds()}, nil
	}
	if err != nil {
		return api.LinkResponse{}, err
	}
	defer q.End()
	handle := q.handle // the connection must not keep the rest alive
	ratelimit.WatchPeer(ctx, func() { handle.MarkBroken() })
	if p.Busy {
		logs, err := q.logRequests(ctx)
		version := p.Quorum
		if err == nil && version != "" {
			version, err = op.quorums.QuorumVersion(ctx, op.by.NodeID)
		}
		return op.withTime(api.LinkResponse{Logs: logs, Quorum: version != p.Quorum, NextSeconds: int(api.LinkBusyInterval / time.Second)}), err
	}
	a, err := q.awaitUpdate(ctx)
	if errors.Is(context.Cause(ctx), context.Canceled) && !op.Stopping.Load() { // the agent closed the connection
		if err := q.MarkBroken(context.WithoutCancel(ctx)); err != nil {
			op.Log.Warn("cannot save an agent's connection state; will retry", "node", op.by.NodeID, "error", err)
		}
	}
	if err == nil {
		a.Checkpoint, err = op.checkpointFor(ctx, a)
	}
	if err != nil && ctx.Err() != nil { // shutting down: have the agent poll again soon
		return api.LinkResponse{NextSeconds: nextPollSeconds()}, nil
	}
	return op.withTime(a), err
}

// checkpointFor returns a checkpoint that covers a response.
func (s *Service) checkpointFor(ctx context.Context, a api.LinkResponse) (string, error) {
	if a.HasNews() {
		return s.History.Checkpoint(ctx)
	}
	return s.History.RecentCheckpoint(ctx)
}

// withTime adds the control plane's time to a response that has tickets.
func (s *Service) withTime(a api.LinkResponse) api.LinkResponse {
	if len(a.Logs) > 0 {
		a.Time = s.Now().UTC()
	}
	return a
}

func (q *Poll) awaitUpdate(ctx context.Context) (api.LinkResponse, error) {
	updates, leave, err := q.service.Watcher.Subscribe(ctx, q.by.NodeID)
	if err != nil {
		return api.LinkResponse{}, err
	}
	defer leave()
	wait := linkWait + rand.N(10*time.Second)
	if q.request.Shared.Error != "" {
		wait = sharedRetryWait
	}
	ends, timeout := time.Now().Add(wait), time.NewTimer(wait)
	defer timeout.Stop()
	addressAdded := q.service.replicas.AddressAdded()
	for ended := false; ; {
		a, hasUpdate, err := q.checkInTurn(ctx, ends)
		if err != nil || hasUpdate || ended || ctx.Err() != nil {
			return a, err
		}
		var recheck <-chan time.Time
		if q.missedTurn {
			recheck = time.After(missedTurnPause)
		} else if q.rebootWaits {
			recheck = time.After(waitingRebootInterval)
		}
		for waiting := true; waiting; {
			waiting = false
			select {
			case <-q.sharedOutdated:
				if len(a.Commands) > 0 || a.Patch != nil { // they may be done by now
					break
				}
				if a.Shared = q.sharedUpdates(); len(a.Shared) > 0 {
					return a, nil // the agent polls again at once for anything else
				}
				waiting = true
			case <-updates:
			case <-recheck:
			case <-timeout.C:
				ended = true
			case <-addressAdded: // the response tells the agent of the new replica
				ended = true
			case <-ctx.Done():
			}
		}
	}
}

// A Poll is an agent's request for updates. The node counts as connected until End is
// called.
type Poll struct {
	service *Service
	by      api.Caller
	request api.LinkPoll
	handle  *presence.Poll

	wasChecked     bool            // so the request may no longer say what the agent is doing
	rebootWaits    bool            // the last Check withheld a drained reboot
	sharedOutdated <-chan struct{} // closed once a shared set has changed since the last Check
	missedTurn     bool            // the last checkInTurn checked nothing
}

// BeginPoll registers an agent's long poll. Most callers use LinkNext instead. A
// simulation with its own clock calls BeginPoll, then calls Check whenever NodeToWake
// returns the node, the last plan lists it in Probes, or a shared set has a new version.
func (s *Service) BeginPoll(ctx context.Context, by api.Caller, p api.LinkPoll) (*Poll, error) {
	if err := p.CheckCapability(); err != nil { // the node does not count as connected, so nothing relies on it
		return nil, err
	}
	if p.Load != nil {
		load := *p.Load
		load.ObservedAt, p.Load = s.Now().UTC(), &load
	}
	skew := api.ClockSkew(p.Time, s.Now()) // before any wait for the database
	generation, refusal, err := s.checkPollGeneration(ctx, by, p)
	if err != nil {
		return nil, err
	}
	p.CurrentGeneration = generation
	handle, err := s.trackPoll(ctx, by.NodeID, p, skew)
	if err != nil {
		return nil, err
	}
	if refusal != nil { // the node still counts as connected
		handle.End()
		return nil, refusal
	}
	return &Poll{service: s, by: by, request: p, handle: handle}, nil
}

// Check returns the current response and reports whether it contains anything new; if
// not, the poll may keep waiting. The response repeats commands that were already
// delivered, in case the agent missed them.
func (q *Poll) Check(ctx context.Context) (a api.LinkResponse, hasUpdate bool, err error) {
	if err := q.saveAnswer(ctx); err != nil {
		return a, false, err
	}
	n, err := q.service.PendingUpdates(ctx, q.by.NodeID, q.request.CurrentGeneration)
	if err != nil {
		return a, false, err
	}
	if n.Declaration != nil {
		q.service.generations.raise(q.by.NodeID, n.Generation)
	}
	if err := q.endInterruptedPatch(ctx, n); err != nil {
		return a, false, err
	}
	q.wasChecked = true
	if n.Rebooting {
		if rebooted, err := q.completeReboot(ctx); err != nil {
			return a, false, err
		} else if rebooted {
			return q.Check(ctx) // check again without the completed command
		}
	}
	a = api.LinkResponse{Generation: n.Generation, Declaration: n.Declaration, NextSeconds: nextPollSeconds()}
	if err := q.service.loadShared(ctx, n.Target); err != nil {
		return a, false, err
	}
	q.shareAcknowledgement()
	a.Shared = q.sharedUpdates()
	a.Erasures = slices.DeleteFunc(n.Erasures, func(e api.ErasureRequest) bool { return strings.Contains(q.request.Erasing, e.ID) })
	if n.BurnIn.ID != q.request.BurnIn {
		a.BurnIn = &n.BurnIn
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
	if q.rebootWaits, err = q.mustHoldReboot(ctx, n.Commands); err != nil {
		return a, false, err
	}
	a.GiveUp = n.GiveUp
	var undelivered []api.CommandKind
	for _, o := range n.Commands {
		if hasExpired(o, q.service.Now()) { // after an outage, a poll can come before the expiry
			continue
		}
		kind := o.Kind
		if kind == api.CommandPatchDrained && n.Declaration != nil { // after a restore, only that declaration drains the node again
			continue
		}
		if kind == api.CommandPatch || kind == api.CommandPatchDrained {
			if n.Patch != nil && n.Patch.ID != q.request.Patching {
				a.Patch = n.Patch
			}
			if o.DeliveredAt == nil {
				undelivered = append(undelivered, kind)
			}
			continue
		}
		if kind == api.CommandRetire && o.DeliveredAt == nil {
			if held, err := q.mustHoldRetire(ctx); err != nil {
				return a, false, err
			} else if held {
				continue
			}
		}
		if kind == api.CommandRebootDrained && q.rebootWaits {
			continue
		}
		a.Commands = append(a.Commands, kind)
		if o.DeliveredAt == nil {
			undelivered = append(undelivered, kind)
		}
	}
	if len(undelivered) > 0 {
		err = q.service.MarkCommandsDelivered(ctx, q.service.Now(), q.by, q.request.BootID, undelivered)
	}
	unseen := a
	if len(undelivered) == 0 && !q.request.Missed {
		unseen.Commands, unseen.Patch = nil, nil
	}
	if a.Probe = q.handle.TakeProbeRequest(); a.Probe || len(a.Logs) > 0 {
		a.NextSeconds = 1 // neither request may delay the next update
	}
	return a, unseen.HasNews() || a.Probe || len(a.Logs) > 0, err
}

// changedSSHKeys returns the boot policy's SSH keys if the node uses them and has others,
// and otherwise nil.
func (q *Poll) changedSSHKeys(ctx context.Context) (*[]string, error) {
	if q.request.SSHKeysDigest == "" {
		return nil, nil
	}
	p, err := q.service.netboot.BootPolicy(ctx)
	if err != nil || api.SSHKeysDigest(api.AuthorizedKeys(p.SSHKeys)) == q.request.SSHKeysDigest {
		return nil, err
	}
	return new(append([]string{}, p.SSHKeys...)), nil // an empty list must not be encoded as null
}

// mustHoldReboot reports whether due has a drained reboot that must wait for a booter.
// Booters answer from memory, so one that is behind would serve the node's old image.
func (q *Poll) mustHoldReboot(ctx context.Context, due []api.NodeCommand) (bool, error) {
	if !slices.ContainsFunc(due, func(o api.NodeCommand) bool { return o.Kind == api.CommandRebootDrained && o.DeliveredAt == nil }) {
		return false, nil
	}
	// Much may have changed while the node was draining.
	if err := q.service.netboot.CheckCanBoot(ctx, []string{q.by.NodeID}, "", false); api.IsCode(err, api.CodeConflict) {
		return true, nil
	} else if err != nil {
		return false, err
	}
	since := q.service.Now().Add(-netboot.BooterSilence)
	if since.Before(q.service.History.ServingSince()) { // running booters may not have reconnected yet
		since = time.Time{}
	}
	return q.service.hasStaleBooter(ctx, q.by.NodeID, since)
}

// endInterruptedPatch fails an installation that the agent is not running and will not receive again. It
// would otherwise never end, and exclude other work for good.
func (q *Poll) endInterruptedPatch(ctx context.Context, n PendingUpdates) error {
	if !n.PatchWithheld || q.wasChecked {
		return nil
	}
	if q.request.Busy || n.Patch.ID == q.request.Patching { // a keepalive does not name the instruction
		return nil
	}
	result := api.PatchResult{ID: n.Patch.ID, Error: "its installation was interrupted, and its drain was ended before that could be repeated"}
	return q.service.History.UnlessRecovering(ctx, func(ctx context.Context) error { return q.service.planning.As(q.by).LinkPatch(ctx, result) })
}

// saveEvidence saves the node's connection state now rather than with the next batch,
// because the planner on any replica may be waiting for it.
func (q *Poll) saveEvidence(ctx context.Context) error {
	return q.service.SaveEvidence(ctx, q.service.Now(), q.handle.Seen(q.by.NodeID))
}

// MarkBroken records that the agent closed the poll's connection. The agent has either
// died or has a change to report, so its last probe no longer counts.
func (q *Poll) MarkBroken(ctx context.Context) error {
	if !q.handle.MarkBroken() {
		return nil
	}
	return q.saveEvidence(ctx)
}

// completeReboot completes the reboot command if the machine has rebooted, and reports
// whether it has.
func (q *Poll) completeReboot(ctx context.Context) (rebooted bool, err error) {
	if rebooted, err = q.service.HasRebooted(ctx, q.by.NodeID, q.request.BootID); err != nil || !rebooted {
		return false, err
	}
	return true, q.service.RecordReboot(ctx, q.service.Now(), q.by, q.request.BootID)
}

// End ends the poll.
func (q *Poll) End() { q.handle.End() }

// NodeToWake returns the node whose poll an audit entry should wake, if any.
func NodeToWake(e api.AuditEntry) (node string, wakes bool) {
	if e.Action == power.ActionOpenSerialConsole && strings.HasPrefix(e.Subject, "placement/") {
		var guest struct {
			Node string `json:"node_id"`
		}
		err := json.Unmarshal([]byte(e.Detail), &guest)
		return guest.Node, err == nil
	}
	id, isNode := strings.CutPrefix(e.Subject, "node/")
	quiesced := e.Action == string(lifecycle.Quiesced) // a drained reboot or patch may now proceed
	erasable := e.Action == store.ActionApproveErasure || e.Action == string(lifecycle.ReleaseErasure)
	return id, isNode && (erasable || store.IsBurnInAction(e.Action) ||
		e.Action == store.ActionDeclare || e.Action == store.ActionCommand || e.Action == actionReadLogs || quiesced)
}

// wakePolls wakes the polls of the nodes that the entries concern.
func (s *Service) wakePolls(_ context.Context, entries []api.AuditEntry) {
	for _, e := range entries {
		if id, wakes := NodeToWake(e); wakes {
			s.Watcher.Wake(id)
		}
		if e.Subject == store.BootPolicySubject() { // it concerns every node
			s.Watcher.WakeAll()
		}
	}
}
