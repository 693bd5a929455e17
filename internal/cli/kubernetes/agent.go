// Package kubernetes holds muster workload claims on the machines that a Kubernetes
// cluster runs on, so that muster waits for the cluster before it removes one. A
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

// fleetRefreshInterval is how often the fleet's node list is refreshed.
const fleetRefreshInterval = 30 * time.Second

// Fleet is the part of the control plane API that Agent uses.
type Fleet interface {
	Nodes(ctx context.Context, f api.NodeFilter) (api.Page[api.Node], error)
	api.ClaimService
}

// An Agent holds muster workload claims on the machines of one Kubernetes cluster.
// Running two with the same holder and key is harmless.
type Agent struct {
	Cluster  *Cluster
	Fleet    Fleet
	Holder   string        // holder name on the workload claims, such as kubernetes/prod
	Label    string        // Kubernetes node label that names the machine
	Lease    time.Duration // lease of each workload claim
	Interval time.Duration // how often workload claims and pods are synced
	Log      *slog.Logger

	mu             sync.Mutex
	kubeNodes      map[string]corev1.Node // Kubernetes nodes by name; nil until first listed
	fleet          []api.Node
	fleetFetchedAt time.Time            // when fleet was last fetched
	lastLogged     map[string]string    // last message per machine, to suppress repeats
	renewed        map[string]time.Time // last renewal, by workload claim ID
	listErr        error                // error of the last list or watch
}

// Run keeps muster's workload claims in sync with the cluster until ctx ends. The
// claims stay until their leases expire, so a restarted Agent can take them over.
func (a *Agent) Run(ctx context.Context) error {
	a.lastLogged, a.renewed = map[string]string{}, map[string]time.Time{}
	var all sync.WaitGroup
	all.Go(func() { a.followNodes(ctx) })
	tick := time.NewTicker(a.Interval)
	defer tick.Stop()
	for {
		if err := a.syncAll(ctx); err != nil && ctx.Err() == nil {
			a.Log.Warn("cannot sync muster workload claims with the cluster; retrying", "error", err)
		}
		select {
		case <-tick.C:
		case <-ctx.Done():
			all.Wait()
			return nil
		}
	}
}

// followNodes keeps the cache of Kubernetes nodes current with a list followed by a watch.
func (a *Agent) followNodes(ctx context.Context) {
	for ctx.Err() == nil {
		nodes, version, err := a.Cluster.listNodes(ctx)
		if err == nil {
			a.mu.Lock()
			a.kubeNodes = map[string]corev1.Node{}
			for _, n := range nodes {
				a.kubeNodes[n.Name] = n
			}
			a.mu.Unlock()
			err = a.Cluster.watchNodes(ctx, version, a.updateNode)
		}
		a.mu.Lock()
		a.listErr = err
		a.mu.Unlock()
		if err != nil && ctx.Err() == nil {
			a.logOnce("all", "cannot list Kubernetes nodes; using cached data", "reason", err)
		}
		select {
		case <-time.After(a.Interval):
		case <-ctx.Done():
		}
	}
}

func (a *Agent) updateNode(n corev1.Node, gone bool) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if gone {
		delete(a.kubeNodes, n.Name)
		return
	}
	a.kubeNodes[n.Name] = n
}

// A claimedMachine is one machine, the cluster's workload claim on it, and the
// Kubernetes nodes that run on it. It has no nodes once it has left the cluster.
type claimedMachine struct {
	name  string // for log messages
	nodes []corev1.Node
	claim api.Claim
	keep  bool // keep the workload claim even without Kubernetes nodes, because some node's match is ambiguous
}

// syncAll takes, renews or drains the workload claim of every machine once.
func (a *Agent) syncAll(ctx context.Context) error {
	known, err := a.cachedNodes()
	if err != nil || known == nil {
		return err
	}
	if time.Since(a.fleetFetchedAt) >= fleetRefreshInterval {
		fleet, err := api.All(ctx, a.Fleet.Nodes, api.NodeFilter{})
		if err != nil {
			return fmt.Errorf("cannot list the fleet's nodes: %w", err)
		}
		a.fleet, a.fleetFetchedAt = fleet, time.Now()
	}
	live, err := api.All(ctx, a.Fleet.Claims, api.ClaimFilter{Holder: a.Holder})
	if err != nil {
		return fmt.Errorf("cannot list the claims of %s: %w", a.Holder, err)
	}
	queue := make(chan claimedMachine)
	var all sync.WaitGroup
	for range maxConcurrentDrains {
		all.Go(func() {
			for h := range queue {
				a.syncAndLog(ctx, h)
			}
		})
	}
	for _, h := range a.groupByMachine(known, live) {
		queue <- h
	}
	close(queue)
	all.Wait()
	return nil
}

// cachedNodes returns the cached Kubernetes nodes, or nil before the first successful list.
func (a *Agent) cachedNodes() ([]corev1.Node, error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.kubeNodes == nil {
		return nil, a.listErr
	}
	return slices.Collect(maps.Values(a.kubeNodes)), nil
}

// groupByMachine groups Kubernetes nodes and muster workload claims by machine.
func (a *Agent) groupByMachine(known []corev1.Node, live []api.Claim) (work []claimedMachine) {
	machines := map[string]*claimedMachine{}
	keep := false
	for _, n := range known {
		m, ambiguous, reason := matchNode(n, a.Label, a.fleet)
		keep = keep || ambiguous
		if m.ID == "" {
			a.logOnce(n.Name, "Kubernetes node matches no machine in the fleet", "reason", reason)
			continue
		}
		h := machines[m.ID]
		if h == nil {
			h = &claimedMachine{claim: api.Claim{NodeID: m.ID}}
			machines[m.ID] = h
		}
		h.nodes = append(h.nodes, n)
	}
	for _, c := range live {
		if c.DiskID != "" {
			continue
		}
		if machines[c.NodeID] == nil {
			machines[c.NodeID] = &claimedMachine{name: c.NodeID, keep: keep}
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

// logOnce logs a message unless it repeats the last one for the same subject.
func (a *Agent) logOnce(subject, message string, args ...any) {
	text := message + fmt.Sprint(args...)
	a.mu.Lock()
	repeated := a.lastLogged[subject] == text
	a.lastLogged[subject] = text
	a.mu.Unlock()
	if !repeated {
		a.Log.Info(message, append([]any{"node", subject}, args...)...)
	}
}

// syncAndLog syncs one machine and logs a failure.
func (a *Agent) syncAndLog(ctx context.Context, h claimedMachine) {
	err := a.syncMachine(ctx, h)
	if err != nil && ctx.Err() == nil {
		a.logOnce(h.name, "sync failed; retrying", "reason", err)
	}
}

func (a *Agent) syncMachine(ctx context.Context, h claimedMachine) (err error) {
	switch {
	case len(h.nodes) == 0 && h.keep:
		return a.renewClaim(ctx, h.claim, h.claim.Reason)
	case len(h.nodes) == 0:
		if _, err = a.Fleet.ReleaseClaim(ctx, h.claim.ID); err == nil {
			a.logOnce(h.name, "node left the cluster; released its workload claim")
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
	return a.holdClaim(ctx, h)
}

// holdClaim renews the cluster's workload claim on a machine, and removes the cordon of
// a canceled drain.
func (a *Agent) holdClaim(ctx context.Context, h claimedMachine) error {
	for _, n := range h.nodes {
		if _, ours := n.Annotations[cordonAnnotation]; !ours {
			continue
		}
		if err := a.Cluster.cordon(ctx, n, ""); err != nil {
			return err // includes conflicts; the next sync retries
		}
		a.logOnce(h.name, "drain canceled; uncordoned node", "cordoned", n.Name)
	}
	return a.renewClaim(ctx, h.claim, "in the cluster as "+h.name)
}

// renewClaim extends a workload claim once a third of its lease has passed, by the
// local clock, or when its reason changes.
func (a *Agent) renewClaim(ctx context.Context, c api.Claim, reason string) error {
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

// drain cordons the machine's Kubernetes nodes and evicts their pods. It releases the
// workload claim once no pod is left.
func (a *Agent) drain(ctx context.Context, h claimedMachine) error {
	remaining, blocker := 0, ""
	for _, n := range h.nodes {
		if !n.Spec.Unschedulable {
			if err := a.Cluster.cordon(ctx, n, h.claim.ID); err != nil {
				return err
			}
			a.logOnce(h.name, "drain requested; cordoned node", "reason", h.claim.StateReason)
		}
		pods, blocked, err := a.evictPods(ctx, n.Name)
		if err != nil {
			return err
		}
		remaining += pods
		if blocked != "" {
			blocker = blocked
		}
	}
	if remaining > 0 {
		text := drainProgress(remaining, blocker)
		a.logOnce(h.name, "draining", "left", text)
		return a.renewClaim(ctx, h.claim, text)
	}
	if _, err := a.Fleet.ReleaseClaim(ctx, h.claim.ID); err != nil {
		return err
	}
	a.logOnce(h.name, "node drained; released its workload claim", "claim", h.claim.ID)
	return nil
}

// evictPods evicts the pods of a node. It returns how many remain and, if an eviction was
// rejected, the reason.
func (a *Agent) evictPods(ctx context.Context, name string) (remaining int, blocker string, err error) {
	pods, err := a.Cluster.listPods(ctx, name)
	if err != nil {
		return 0, "", err
	}
	for _, p := range pods {
		if !mustEvict(p) {
			continue
		}
		remaining++
		if p.DeletionTimestamp != nil {
			continue // already terminating
		}
		var rejection *apierrors.StatusError
		switch err := a.Cluster.evict(ctx, p); {
		case err == nil || apierrors.IsNotFound(err):
		case errors.As(err, &rejection):
			blocker = "cannot evict " + p.Namespace + "/" + p.Name + ": " + err.Error()
			if details := rejection.Status().Details; details != nil {
				for _, c := range details.Causes {
					blocker += " " + c.Message
				}
			}
		default:
			return remaining, blocker, err
		}
	}
	return remaining, blocker, nil
}
