package control

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"math/rand/v2"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/delivery"
	"muster.internal/internal/control/pki"
	"muster.internal/internal/control/ratelimit"
	"muster.internal/internal/control/store"
)

// Timing and limits of agents' long polls.
const (
	linkWait  = 45 * time.Second // long poll duration, plus up to 10 s of jitter
	linkGrace = 2 * time.Minute  // silence after which a node counts as disconnected
	// brokenLinkGrace replaces linkGrace after a poll's connection was closed. It leaves
	// time for the agent to poll another replica, and for that one to save its state.
	brokenLinkGrace  = 15 * time.Second
	linkSaveInterval = time.Minute // resolution of the stored last-connected time

	probeRequestInterval = 2 * time.Second  // per node; stays within pollRate
	evidenceLifetime     = 45 * time.Second // well beyond the age at which the planner ignores a probe

	// heldRebootInterval is how often a poll checks a reboot that waits for a booter.
	// Booters' positions are not in the change feed, so nothing wakes the poll.
	heldRebootInterval = 500 * time.Millisecond

	maxConcurrentPolls = 8                // per node: one live poll plus some broken ones
	pollRetryDelay     = 10 * time.Second // retry delay for polls beyond that limit
)

// pollRate limits polls per node. An agent polls at most once a second, except after an
// update.
var pollRate = ratelimit.Rate{Interval: time.Second, Burst: 60}

// nextPollSeconds returns the jittered delay before an agent's next poll.
func nextPollSeconds() int { return 1 + rand.IntN(3) }

// LinkNext waits until there is a newer declaration or a command for the node, or the
// poll times out.
func (s session) LinkNext(ctx context.Context, p api.LinkPoll) (api.LinkResponse, error) {
	q, err := s.BeginPoll(ctx, s.by, p)
	if err != nil && ctx.Err() != nil { // shutting down: have the agent poll again soon
		return api.LinkResponse{NextSeconds: nextPollSeconds()}, nil
	}
	if err != nil {
		return api.LinkResponse{}, err
	}
	defer q.End()
	if p.Busy {
		logs, err := q.logRequests(ctx)
		version := p.Quorum
		if err == nil && version != "" {
			version, err = s.store.QuorumVersion(ctx, s.by.NodeID)
		}
		return s.withTime(api.LinkResponse{Logs: logs, Quorum: version != p.Quorum, NextSeconds: int(api.LinkBusyInterval / time.Second)}), err
	}
	a, err := q.awaitUpdate(ctx)
	if errors.Is(context.Cause(ctx), context.Canceled) && !s.stopping.Load() { // the agent closed the connection
		if err := q.MarkBroken(context.WithoutCancel(ctx)); err != nil {
			s.log.Warn("cannot save an agent's connection state; will retry", "node", s.by.NodeID, "error", err)
		}
	}
	if err == nil {
		a.Checkpoint, err = s.checkpointFor(ctx, a)
	}
	if err != nil && ctx.Err() != nil { // shutting down: have the agent poll again soon
		return api.LinkResponse{NextSeconds: nextPollSeconds()}, nil
	}
	return s.withTime(a), err
}

// checkpointFor returns a checkpoint that covers a response.
func (c *Control) checkpointFor(ctx context.Context, a api.LinkResponse) (string, error) {
	if a.Declaration != nil || len(a.Commands) > 0 || len(a.Erasures) > 0 || a.Quorum || a.SSHKeys != nil {
		return c.Checkpoint(ctx)
	}
	return signedView(c.recentHistory(ctx))
}

// withTime adds the control plane's time to a response that has tickets.
func (c *Control) withTime(a api.LinkResponse) api.LinkResponse {
	if len(a.Logs) > 0 {
		a.Time = c.now().UTC()
	}
	return a
}

func (q *Poll) awaitUpdate(ctx context.Context) (api.LinkResponse, error) {
	updates, leave, err := q.c.watcher.subscribe(ctx, q.by.NodeID)
	if err != nil {
		return api.LinkResponse{}, err
	}
	defer leave()
	timeout := time.NewTimer(linkWait + rand.N(10*time.Second))
	defer timeout.Stop()
	addressAdded := q.c.replicas.addressAdded()
	for ended := false; ; {
		a, hasUpdate, err := q.Check(ctx)
		if err != nil || hasUpdate || ended || ctx.Err() != nil {
			return a, err
		}
		var recheck <-chan time.Time
		if q.rebootHeld {
			recheck = time.After(heldRebootInterval)
		}
		select {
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

// A Poll is an agent's request for updates. The node counts as connected until End is
// called.
type Poll struct {
	c       *Control
	by      api.Caller
	request api.LinkPoll
	handle  *pollHandle

	rebootHeld bool // the last Check withheld a drained reboot
}

// BeginPoll registers an agent's long poll. Most callers use LinkNext instead. A
// simulation with its own clock calls BeginPoll, then calls Check whenever NodeToWake
// returns the node or the last plan lists it in Probes.
func (c *Control) BeginPoll(ctx context.Context, by api.Caller, p api.LinkPoll) (*Poll, error) {
	if err := p.CheckCapability(); err != nil { // the node does not count as connected, so nothing relies on it
		return nil, err
	}
	if p.Load != nil {
		load := *p.Load
		load.ObservedAt, p.Load = c.now().UTC(), &load
	}
	skew := api.ClockSkew(p.Time, c.now()) // before any wait for the database
	generation, refusal, err := c.checkPollGeneration(ctx, by, p.CurrentGeneration)
	if err != nil {
		return nil, err
	}
	p.CurrentGeneration = generation
	if !c.presence.isTracked(by.NodeID) {
		if err := c.store.SaveNewLink(ctx, delivery.NodeSeen{NodeID: by.NodeID, At: c.now(), Poll: p, Load: p.Load, ClockSkew: skew}); err != nil {
			return nil, err
		}
	}
	handle, err := c.presence.beginPoll(c.now, by.NodeID, p, skew)
	if err != nil {
		return nil, err
	}
	if refusal != nil { // the node still counts as connected
		handle.end()
		return nil, refusal
	}
	return &Poll{c: c, by: by, request: p, handle: handle}, nil
}

// Check returns the current response and reports whether it contains anything new; if
// not, the poll may keep waiting. The response repeats commands that were already
// delivered, in case the agent missed them.
func (q *Poll) Check(ctx context.Context) (a api.LinkResponse, hasUpdate bool, err error) {
	if q.handle.answersProbe {
		q.handle.answersProbe = false
		if err := q.saveEvidence(ctx); err != nil {
			return a, false, err
		}
	}
	n, err := q.c.store.PendingUpdates(ctx, q.by.NodeID, q.request.CurrentGeneration)
	if err != nil {
		return a, false, err
	}
	if n.Declaration != nil {
		q.c.generations.raise(q.by.NodeID, n.Generation)
	}
	if n.Rebooting {
		if rebooted, err := q.completeReboot(ctx); err != nil {
			return a, false, err
		} else if rebooted {
			return q.Check(ctx) // check again without the completed command
		}
	}
	a = api.LinkResponse{Generation: n.Generation, Declaration: n.Declaration, NextSeconds: nextPollSeconds()}
	a.Erasures = slices.DeleteFunc(n.Erasures, func(e api.ErasureRequest) bool { return strings.Contains(q.request.Erasing, e.ID) })
	a.Quorum = n.QuorumVersion != q.request.Quorum
	if n.LogsRequested {
		if a.Logs, err = q.logRequests(ctx); err != nil {
			return a, false, err
		}
	}
	if a.SSHKeys, err = q.changedSSHKeys(ctx); err != nil {
		return a, false, err
	}
	if q.rebootHeld, err = q.mustHoldReboot(ctx, n.Commands); err != nil {
		return a, false, err
	}
	var undelivered []api.CommandKind
	for _, o := range n.Commands {
		kind := o.Kind
		if kind == api.CommandRetire && o.DeliveredAt == nil {
			if held, err := q.mustHoldRetire(ctx); err != nil {
				return a, false, err
			} else if held {
				continue
			}
		}
		if kind == api.CommandRebootDrained {
			if q.rebootHeld {
				continue
			}
			kind = api.CommandReboot
		}
		if a.Commands = append(a.Commands, kind); o.DeliveredAt == nil {
			undelivered = append(undelivered, o.Kind)
		}
	}
	if len(undelivered) > 0 {
		err = q.c.store.MarkCommandsDelivered(ctx, q.c.now(), q.by, q.request.BootID, undelivered)
	}
	redeliver := q.request.Missed && len(a.Commands) > 0
	if a.Probe = q.handle.takeProbeRequest(); a.Probe || len(a.Logs) > 0 {
		a.NextSeconds = 1 // neither request may delay the next update
	}
	return a, len(undelivered) > 0 || redeliver || n.Declaration != nil || a.Probe || len(a.Logs) > 0 || len(a.Erasures) > 0 || a.Quorum || a.SSHKeys != nil, err
}

// changedSSHKeys returns the boot policy's SSH keys if the node uses them and has others,
// and otherwise nil.
func (q *Poll) changedSSHKeys(ctx context.Context) (*[]string, error) {
	if q.request.SSHKeysDigest == "" {
		return nil, nil
	}
	p, err := q.c.store.BootPolicy(ctx)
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
	if err := q.c.checkCanBoot(ctx, []string{q.by.NodeID}, "", false); api.IsCode(err, api.CodeConflict) {
		return true, nil
	} else if err != nil {
		return false, err
	}
	since := q.c.now().Add(-store.BooterSilence)
	if since.Before(q.c.servingSince()) { // running booters may not have reconnected yet
		since = time.Time{}
	}
	return q.c.store.HasStaleBooter(ctx, q.by.NodeID, since)
}

// saveEvidence saves the node's connection state now rather than with the next batch,
// because the planner on any replica may be waiting for it.
func (q *Poll) saveEvidence(ctx context.Context) error {
	return q.c.store.SaveEvidence(ctx, q.c.now(), q.handle.seen(q.by.NodeID))
}

// MarkBroken records that the agent closed the poll's connection. The agent has either
// died or has a change to report, so its last probe no longer counts.
func (q *Poll) MarkBroken(ctx context.Context) error {
	if !q.handle.markBroken() {
		return nil
	}
	return q.saveEvidence(ctx)
}

// completeReboot completes the reboot command if the machine has rebooted, and reports
// whether it has.
func (q *Poll) completeReboot(ctx context.Context) (rebooted bool, err error) {
	if rebooted, err = q.c.store.HasRebooted(ctx, q.by.NodeID, q.request.BootID); err != nil || !rebooted {
		return false, err
	}
	return true, q.c.store.RecordReboot(ctx, q.c.now(), q.by, q.request.BootID)
}

// End ends the poll.
func (q *Poll) End() { q.handle.end() }

func (s session) LinkReport(ctx context.Context, r resource.Report) (err error) {
	if r.Lines, err = detachExcerpts(ctx, s, delivery.ReportExcerpts, r.Lines, reportExcerpt); err != nil {
		return err
	}
	return s.store.SaveReport(ctx, s.now(), s.by, r)
}

func (s session) LinkProfile(ctx context.Context, p api.Profile) error {
	return s.store.SaveProfile(ctx, s.now(), s.by, p)
}

func (s session) LinkHardware(ctx context.Context, h api.Hardware) error {
	return s.store.SaveHardware(ctx, s.now(), s.by, h)
}

func (s session) SetLinkOwned(ctx context.Context, owned []resource.Owned) error {
	list, err := json.Marshal(owned)
	if err != nil {
		return err
	}
	return s.SetLinkOwnedJSON(ctx, string(list), len(owned))
}

func (s session) SetLinkOwnedJSON(ctx context.Context, list string, count int) error {
	if err := s.limitReports(); err != nil {
		return err
	}
	if count > 2*resource.MaxResources {
		return api.Invalid("owned", "an agent may own at most %d resources", 2*resource.MaxResources)
	}
	return s.store.SaveOwnedJSON(ctx, s.now(), s.by, list)
}

func (s session) LinkOwnedJSON(ctx context.Context) (json.RawMessage, error) {
	return s.store.OwnedJSON(ctx, s.by.NodeID)
}

func (s session) LinkOwned(ctx context.Context) ([]resource.Owned, error) {
	o, err := s.store.LoadOwned(ctx, s.by.NodeID)
	return o.Owned, err
}

func (s session) SetLinkHealth(ctx context.Context, all []api.PlacementHealth) error {
	all, err := detachExcerpts(ctx, s, delivery.HealthExcerpts, all, healthExcerpt)
	if err != nil {
		return err
	}
	now, node := s.now(), s.by.NodeID
	hasUpdate := s.flaps.mayEmit(now, node)
	changes, err := s.store.SaveHealth(ctx, now, s.by, all, hasUpdate)
	if err == nil {
		s.flaps.recordChanges(now, node, changes, hasUpdate)
	}
	return err
}

func (s session) LinkKey(ctx context.Context) (k api.LinkKey, err error) {
	if err := s.limitReports(); err != nil {
		return k, err
	}
	if err := s.checkNotRecovering(ctx); err != nil {
		return k, err
	}
	k.APIKey, err = s.store.IssuePendingKey(ctx, s.now(), s.by)
	return k, err
}

// LinkCertificate issues a client certificate to a node's agent.
func (s session) LinkCertificate(ctx context.Context, r api.CertificateRequest) (api.Certificate, error) {
	if s.by.Expired && s.by.NodeID == "" { // the agent authenticated with its pending key
		if err := s.store.ActivatePendingKey(ctx, s.now(), s.by); err != nil {
			return api.Certificate{}, err
		}
	}
	nodeID, err := s.store.NodeForKey(ctx, s.by)
	if err != nil {
		return api.Certificate{}, err
	}
	if nodeID == "" {
		return api.Certificate{}, api.Problemf(api.CodeConflict, "cannot issue a certificate to machine %s: it is not a node until its setup completes", s.by.ServerUUID)
	}
	if r.CA != "" && r.CA != s.authority.Digest() { // another replica may have rotated the CA just now
		if err := s.refreshAuthority(ctx); err != nil {
			return api.Certificate{}, err
		}
	}
	ca, confirmed := s.authority.Newest(), int64(0)
	if r.CA == s.authority.Digest() {
		confirmed = ca.Generation
	}
	cert, err := s.authority.Sign(ca, r.CSR, nodeID, s.by.KeyID)
	if err != nil {
		return api.Certificate{}, err
	}
	sum := sha256.Sum256(cert.RawSubjectPublicKeyInfo)
	if err := s.store.RecordCertificate(ctx, s.now(), s.by, nodeID, cert.SerialNumber.Text(16), hex.EncodeToString(sum[:]), cert.NotAfter, confirmed); err != nil {
		return api.Certificate{}, err
	}
	return api.Certificate{Certificate: string(pki.EncodeCertificate(cert.Raw)), NotAfter: cert.NotAfter, RenewAfter: cert.NotAfter.Add(-api.CertificateTTL / 2), NodeID: nodeID}, nil
}
