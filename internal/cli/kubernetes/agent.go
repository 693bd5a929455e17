// Package kubernetes holds claims on the machines that a Kubernetes cluster runs on. A
// machine is claimed while its node is in the cluster. When the claim is draining, the
// node is cordoned, its pods are evicted within their disruption budgets, and the claim
// is released once none is left.
//
// The package never uncordons a node that it did not cordon, never bypasses a
// disruption budget, and never logs credentials.
package kubernetes

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	corev1 "k8s.io/api/core/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"

	"muster.internal/api"
)

// maxConcurrentDrains is the number of machines synced in parallel, so that a slow one
// does not delay the rest.
const maxConcurrentDrains = 8

// nodesEvery is how often the fleet's node list is refreshed.
const nodesEvery = 30 * time.Second

// Fleet is the part of the control plane API that the agent uses.
type Fleet interface {
	Nodes(ctx context.Context) ([]api.Node, error)
	api.ClaimService
}

// An Agent holds the claims of one cluster. Running two with the same holder and key is
// harmless.
type Agent struct {
	Cluster *Cluster
	Fleet   Fleet
	Holder  string        // name on the claims, such as kubernetes/prod
	Label   string        // Kubernetes node label that names the machine
	Lease   time.Duration // lease of each claim
	Every   time.Duration // how often claims and pods are synced
	Log     *slog.Logger

	mu      sync.Mutex
	known   map[string]corev1.Node // Kubernetes nodes by name; nil until first listed
	fleet   []api.Node
	asked   time.Time            // when fleet was last fetched
	said    map[string]string    // last message per machine, to suppress repeats
	renewed map[string]time.Time // last renewal, by claim ID
	missed  error                // error of the last list or watch
}

// Run syncs claims until ctx ends. The claims stay until their leases expire, so a
// restarted agent can take them over.
func (a *Agent) Run(ctx context.Context) error {
	a.said, a.renewed = map[string]string{}, map[string]time.Time{}
	var all sync.WaitGroup
	all.Go(func() { a.follow(ctx) })
	tick := time.NewTicker(a.Every)
	defer tick.Stop()
	for {
		if err := a.pass(ctx); err != nil && ctx.Err() == nil {
			a.Log.Warn("cannot sync claims; retrying", "error", err)
		}
		select {
		case <-tick.C:
		case <-ctx.Done():
			all.Wait()
			return nil
		}
	}
}

// follow keeps the cache of Kubernetes nodes current with a list followed by a watch.
func (a *Agent) follow(ctx context.Context) {
	for ctx.Err() == nil {
		nodes, version, err := a.Cluster.listNodes(ctx)
		if err == nil {
			a.mu.Lock()
			a.known = map[string]corev1.Node{}
			for _, n := range nodes {
				a.known[n.Name] = n
			}
			a.mu.Unlock()
			err = a.Cluster.watchNodes(ctx, version, a.learn)
		}
		a.mu.Lock()
		a.missed = err
		a.mu.Unlock()
		if err != nil && ctx.Err() == nil {
			a.say("all", "cannot list Kubernetes nodes; using cached data", "reason", err)
		}
		select {
		case <-time.After(a.Every):
		case <-ctx.Done():
		}
	}
}

func (a *Agent) learn(n corev1.Node, gone bool) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if gone {
		delete(a.known, n.Name)
		return
	}
	a.known[n.Name] = n
}

// A held is one machine, its claim, and the Kubernetes nodes that run on it. It has no
// nodes once it has left the cluster.
type held struct {
	name  string // for log messages
	nodes []corev1.Node
	claim api.Claim
	keep  bool // keep the claim even without nodes, because some node's match is ambiguous
}

// pass syncs every machine once.
func (a *Agent) pass(ctx context.Context) error {
	known, err := a.listed()
	if err != nil || known == nil {
		return err
	}
	if time.Since(a.asked) >= nodesEvery {
		fleet, err := a.Fleet.Nodes(ctx)
		if err != nil {
			return fmt.Errorf("cannot list the fleet's nodes: %w", err)
		}
		a.fleet, a.asked = fleet, time.Now()
	}
	live, err := a.Fleet.Claims(ctx, api.ClaimFilter{Holder: a.Holder})
	if err != nil {
		return fmt.Errorf("cannot list the claims of %s: %w", a.Holder, err)
	}
	queue := make(chan held)
	var all sync.WaitGroup
	for range maxConcurrentDrains {
		all.Go(func() {
			for h := range queue {
				a.look(ctx, h)
			}
		})
	}
	for _, h := range a.pair(known, live) {
		queue <- h
	}
	close(queue)
	all.Wait()
	return nil
}

// listed returns the cached Kubernetes nodes, or nil before the first successful list.
func (a *Agent) listed() ([]corev1.Node, error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.known == nil {
		return nil, a.missed
	}
	return slices.Collect(maps.Values(a.known)), nil
}

// pair groups Kubernetes nodes and claims by machine.
func (a *Agent) pair(known []corev1.Node, live []api.Claim) (work []held) {
	machines := map[string]*held{}
	keep := false
	for _, n := range known {
		m, unsure, why := match(n, a.Label, a.fleet)
		keep = keep || unsure
		if m.ID == "" {
			a.say(n.Name, "Kubernetes node matches no machine in the fleet", "reason", why)
			continue
		}
		h := machines[m.ID]
		if h == nil {
			h = &held{claim: api.Claim{NodeID: m.ID}}
			machines[m.ID] = h
		}
		h.nodes = append(h.nodes, n)
	}
	for _, c := range live {
		if c.DiskID != "" {
			continue
		}
		if machines[c.NodeID] == nil {
			machines[c.NodeID] = &held{name: c.NodeID, keep: keep}
		}
		machines[c.NodeID].claim = c
	}
	for _, h := range machines {
		slices.SortFunc(h.nodes, func(a, b corev1.Node) int { return strings.Compare(a.Name, b.Name) })
		for _, n := range h.nodes {
			h.name = strings.TrimPrefix(h.name+", "+n.Name, ", ")
		}
		work = append(work, *h)
	}
	return work
}

// say logs a message unless it repeats the last one for the same subject.
func (a *Agent) say(about, what string, args ...any) {
	text := what + fmt.Sprint(args...)
	a.mu.Lock()
	again := a.said[about] == text
	a.said[about] = text
	a.mu.Unlock()
	if !again {
		a.Log.Info(what, append([]any{"node", about}, args...)...)
	}
}

// look syncs one machine and logs a failure.
func (a *Agent) look(ctx context.Context, h held) {
	err := a.work(ctx, h)
	if err != nil && ctx.Err() == nil {
		a.say(h.name, "sync failed; retrying", "reason", err)
	}
}

func (a *Agent) work(ctx context.Context, h held) (err error) {
	switch {
	case len(h.nodes) == 0 && h.keep:
		return a.renew(ctx, h.claim, h.claim.Reason)
	case len(h.nodes) == 0:
		if _, err = a.Fleet.ReleaseClaim(ctx, h.claim.ID); err == nil {
			a.say(h.name, "node left the cluster; released its claim")
		}
		return err
	case h.claim.ID == "":
		if h.claim, err = a.Fleet.AddClaim(ctx, api.CreateClaimRequest{NodeID: h.claim.NodeID, Holder: a.Holder, Reason: "in the cluster as " + h.name, Lease: int(a.Lease / time.Second)}); err != nil {
			return err
		}
	}
	if h.claim.State == api.ClaimDraining {
		return a.drain(ctx, h)
	}
	return a.hold(ctx, h)
}

// hold renews a claim, and removes the cordon of a canceled drain.
func (a *Agent) hold(ctx context.Context, h held) error {
	for _, n := range h.nodes {
		if _, ours := n.Annotations[cordonAnnotation]; !ours {
			continue
		}
		if err := a.Cluster.cordon(ctx, n, ""); err != nil {
			return err // includes conflicts; the next sync retries
		}
		a.say(h.name, "drain canceled; uncordoned node", "cordoned", n.Name)
	}
	return a.renew(ctx, h.claim, "in the cluster as "+h.name)
}

// renew extends a claim once a third of its lease has passed, by the local clock, or
// when its reason changes.
func (a *Agent) renew(ctx context.Context, c api.Claim, reason string) error {
	a.mu.Lock()
	at, known := a.renewed[c.ID]
	a.mu.Unlock()
	if known && reason == c.Reason && time.Since(at) < a.Lease/3 {
		return nil
	}
	now := time.Now()
	if _, err := a.Fleet.RenewClaim(ctx, c.ID, api.ClaimRenewal{Lease: int(a.Lease / time.Second), Reason: reason}); err != nil {
		return err
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	a.renewed[c.ID] = now
	return nil
}

// drain cordons the machine's nodes and evicts their pods. It releases the claim once
// no pod is left.
func (a *Agent) drain(ctx context.Context, h held) error {
	there, stays := 0, ""
	for _, n := range h.nodes {
		if !n.Spec.Unschedulable {
			if err := a.Cluster.cordon(ctx, n, h.claim.ID); err != nil {
				return err
			}
			a.say(h.name, "drain requested; cordoned node", "reason", h.claim.StateReason)
		}
		pods, held, err := a.empty(ctx, n.Name)
		if err != nil {
			return err
		}
		there += pods
		if held != "" {
			stays = held
		}
	}
	if there > 0 {
		text := left(there, stays)
		a.say(h.name, "draining", "left", text)
		return a.renew(ctx, h.claim, text)
	}
	if _, err := a.Fleet.ReleaseClaim(ctx, h.claim.ID); err != nil {
		return err
	}
	a.say(h.name, "node drained; released its claim", "claim", h.claim.ID)
	return nil
}

// empty evicts the pods of a node. It returns how many remain and, if an eviction was
// rejected, the reason.
func (a *Agent) empty(ctx context.Context, name string) (there int, stays string, err error) {
	pods, err := a.Cluster.listPods(ctx, name)
	if err != nil {
		return 0, "", err
	}
	for _, p := range pods {
		if !leaves(p) {
			continue
		}
		there++
		if p.DeletionTimestamp != nil {
			continue // already terminating
		}
		var rejection *apierrors.StatusError
		switch err := a.Cluster.evict(ctx, p); {
		case err == nil || apierrors.IsNotFound(err):
		case errors.As(err, &rejection):
			stays = "cannot evict " + p.Namespace + "/" + p.Name + ": " + err.Error()
			if details := rejection.Status().Details; details != nil {
				for _, c := range details.Causes {
					stays += " " + c.Message
				}
			}
		default:
			return there, stays, err
		}
	}
	return there, stays, nil
}
