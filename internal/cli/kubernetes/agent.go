// Package kubernetes makes muster wait for a Kubernetes cluster before it removes one of the cluster's
// machines. It does so with workload claims, which are leases that tell muster that an outside system
// is using a machine. A machine is claimed while its Kubernetes node is in the cluster. When muster
// sets the claim's state to draining, this package cordons the Kubernetes node, evicts its pods within
// their disruption budgets, and releases the claim once no pod is left.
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

// maxConcurrentDrains is the number of machines synced in parallel, so that a slow machine
// does not delay the rest.
const maxConcurrentDrains = 8

// fleetRefreshInterval is how often the list of muster's nodes is fetched from the control plane.
const fleetRefreshInterval = 30 * time.Second

// Fleet is the part of the control plane API that Agent uses.
type Fleet interface {
	Nodes(ctx context.Context, f api.NodeFilter) (api.Page[api.Node], error)
	api.ClaimService
}

// An Agent takes and renews a workload claim for each machine of one Kubernetes cluster. A claim is a
// lease that makes muster wait for the cluster before it removes the machine. Running two Agents with
// the same Holder and API key is harmless.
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

func (a *Agent) updateNode(n corev1.Node, deleted bool) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if deleted {
		delete(a.kubeNodes, n.Name)
		return
	}
	a.kubeNodes[n.Name] = n
}

// A claimedMachine is one machine, the cluster's workload claim on it, and the
// Kubernetes nodes that run on it. The field nodes is empty once the machine has left the cluster.
type claimedMachine struct {
	name  string // for log messages
	nodes []corev1.Node
	claim api.Claim
	// keep retains the workload claim even if nodes is empty. It is set while some Kubernetes node matches
	// several machines, because that node may be running on this machine.
	keep bool
}

// syncAll takes, renews or drains the workload claim of every machine once.
func (a *Agent) syncAll(ctx context.Context) error {
	known, err := a.cachedNodes()
	if err != nil {
		return err
	}
	if known == nil {
		return nil // no Kubernetes node is known yet, and syncing would release every claim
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
			for m := range queue {
				a.syncAndLog(ctx, m)
			}
		})
	}
	for _, m := range a.groupByMachine(known, live) {
		queue <- m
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
func (a *Agent) groupByMachine(kubeNodes []corev1.Node, claims []api.Claim) (work []claimedMachine) {
	machines := map[string]*claimedMachine{}
	anyAmbiguous := false
	for _, n := range kubeNodes {
		match, ambiguous, reason := matchNode(n, a.Label, a.fleet)
		anyAmbiguous = anyAmbiguous || ambiguous
		if match.ID == "" {
			a.logOnce(n.Name, "Kubernetes node matches no machine in the fleet", "reason", reason)
			continue
		}
		m := machines[match.ID]
		if m == nil {
			m = &claimedMachine{claim: api.Claim{NodeID: match.ID}}
			machines[match.ID] = m
		}
		m.nodes = append(m.nodes, n)
	}
	for _, c := range claims {
		if c.DiskID != "" {
			continue // only claims on whole machines are synced
		}
		if machines[c.NodeID] == nil {
			machines[c.NodeID] = &claimedMachine{name: c.NodeID, keep: anyAmbiguous}
		}
		machines[c.NodeID].claim = c
	}
	for _, m := range machines {
		slices.SortFunc(m.nodes, func(a, b corev1.Node) int { return strings.Compare(a.Name, b.Name) })
		for _, n := range m.nodes { // name the machine after its Kubernetes nodes
			m.name = strings.TrimPrefix(m.name+", "+n.Name, ", ")
		}
		work = append(work, *m)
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
func (a *Agent) syncAndLog(ctx context.Context, m claimedMachine) {
	err := a.syncMachine(ctx, m)
	if err != nil && ctx.Err() == nil {
		a.logOnce(m.name, "sync failed; retrying", "reason", err)
	}
}

// syncMachine releases the workload claim of a machine that has left the cluster, and takes a claim on a
// machine that has none. It then drains the machine if muster asks for that, and otherwise renews the claim.
func (a *Agent) syncMachine(ctx context.Context, m claimedMachine) (err error) {
	switch {
	case len(m.nodes) == 0 && m.keep:
		return a.renewClaim(ctx, m.claim, m.claim.Reason)
	case len(m.nodes) == 0:
		if _, err := a.Fleet.ReleaseClaim(ctx, m.claim.ID); err != nil {
			return err
		}
		a.logOnce(m.name, "node left the cluster; released its workload claim")
		return nil
	case m.claim.ID == "":
		request := api.CreateClaimRequest{
			NodeID: m.claim.NodeID,
			Holder: a.Holder,
			Reason: "in the cluster as " + m.name,
			Lease:  int(a.Lease / time.Second),
		}
		if m.claim, err = a.Fleet.AddClaim(ctx, request); err != nil {
			return err
		}
	}
	if m.claim.State == api.ClaimDraining {
		return a.drain(ctx, m)
	}
	return a.holdClaim(ctx, m)
}

// holdClaim renews the cluster's workload claim on a machine that is not being drained. It first
// uncordons the Kubernetes nodes that an Agent cordoned for a drain which has since been canceled.
func (a *Agent) holdClaim(ctx context.Context, m claimedMachine) error {
	for _, n := range m.nodes {
		if _, ours := n.Annotations[cordonAnnotation]; !ours {
			continue
		}
		if err := a.Cluster.cordon(ctx, n, ""); err != nil { // an empty claim ID uncordons the node
			return err // this may be a conflict with another update of the node; the next sync retries
		}
		a.logOnce(m.name, "drain canceled; uncordoned node", "cordoned", n.Name)
	}
	return a.renewClaim(ctx, m.claim, "in the cluster as "+m.name)
}

// renewClaim extends a workload claim once a third of its lease has passed, by the
// local clock, or when the given reason differs from the one stored in the claim.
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
func (a *Agent) drain(ctx context.Context, m claimedMachine) error {
	remaining, blocker := 0, ""
	for _, n := range m.nodes {
		if !n.Spec.Unschedulable {
			if err := a.Cluster.cordon(ctx, n, m.claim.ID); err != nil {
				return err
			}
			a.logOnce(m.name, "drain requested; cordoned node", "reason", m.claim.StateReason)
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
		a.logOnce(m.name, "draining", "left", text)
		return a.renewClaim(ctx, m.claim, text)
	}
	if _, err := a.Fleet.ReleaseClaim(ctx, m.claim.ID); err != nil {
		return err
	}
	a.logOnce(m.name, "node drained; released its workload claim", "claim", m.claim.ID)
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
		case err == nil, apierrors.IsNotFound(err): // the pod is being evicted, or is already gone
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
