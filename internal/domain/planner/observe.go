package planner

import (
	"crypto/sha256"
	"fmt"
	"maps"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/inventory"
)

// Observed holds the latest data received from a node. The parts arrive separately: the
// agent sends its report before its list of owned resources.
type Observed struct {
	CurrentGeneration int64               // the declaration generation that the agent has received
	Report            *resource.Report    // nil if none has arrived
	Owned             []Owned             // resources that the agent manages; may be older than Report
	Own               []resource.Resource // the node's own resources, which outlast any placement
	Profile           inventory.Profile
	Capacity          module.Capacity
	Disks             []string // IDs of the attached disks
	// Mounted lists the departing disks that the agent has mounted, whatever the ID of their file system.
	Mounted []string
	// Pooled maps the ID of each disk that the node's storage pool may still use to the
	// resources that remove it from the pool.
	Pooled   map[string][]resource.Ref
	Health   []api.PlacementHealth // health check results
	Age      time.Duration         // see Seen.Age
	HealthAt time.Time             // see Seen.HealthAt

	Unknown     api.HealthGap // see Seen.Unknown
	RestartedAt time.Time     // see Seen.RestartedAt
}

// Owned is the part of a resource.Owned that the planner reads, and decodes from the same JSON.
// The control plane keeps one in memory for every resource of every node.
type Owned struct {
	Ref      RefKey `json:"ref"`
	Local    bool   `json:"local"`
	Pending  bool   `json:"begun"`
	Conflict bool   `json:"conflict"`
	Stopped  bool   `json:"stopped"`
	Applied  struct {
		ID       string `json:"id"`       // resource.FieldID
		Identity string `json:"identity"` // resource.FieldIdentity
	} `json:"applied"`
}

// A RefKey stands for a resource.Ref of any length in at most maxRefKey bytes. It is the Ref, or
// the beginning of a long one and its digest.
type RefKey string

const maxRefKey = 80

func keyOf[T resource.Ref | []byte](ref T) RefKey {
	if len(ref) < maxRefKey {
		return RefKey(ref)
	}
	sum := sha256.Sum256([]byte(ref))
	return RefKey(string(ref[:maxRefKey-len(sum)]) + string(sum[:]))
}

// UnmarshalText decodes a resource.Ref.
func (k *RefKey) UnmarshalText(ref []byte) error {
	*k = keyOf(ref)
	return nil
}

// An ObserveCache remembers the comparison of one node's resources with its reports, which would
// otherwise be most of the cost of every plan. The zero value is empty. It relies on stored blueprints
// and decoded reports never being modified in memory.
type ObserveCache struct {
	share api.BlueprintNode
	from  Observed
	seen  *Seen
}

// Observe returns the observed state of a node's part of a blueprint. It recognizes unchanged input by
// its address, so neither blueprints nor reports may be modified. The lists and maps in the result are shared.
func (c *ObserveCache) Observe(r *blueprint.Renderer, nodeID string, h Observed) *Seen {
	var share api.BlueprintNode
	if n := r.Node(nodeID); n != nil {
		share = *n
	}
	if !c.isValid(&share, &h) {
		*c = ObserveCache{share, h, compareReports(r, nodeID, h)}
	}
	s := *c.seen
	s.CurrentGeneration = max(s.CurrentGeneration, h.CurrentGeneration)
	s.Age, s.HealthAt, s.Profile, s.Capacity = h.Age, h.HealthAt, h.Profile, h.Capacity
	s.Unknown, s.RestartedAt = h.Unknown, h.RestartedAt
	if s.Unknown != "" {
		s.Placements = slices.Clone(s.Placements)
		for i := range s.Placements {
			s.Placements[i].Outdated = true
		}
	}
	return &s
}

// isValid reports whether all that compareReports reads is unchanged. The generation stands for
// whatever the placements' resources are rendered from.
func (c *ObserveCache) isValid(share *api.BlueprintNode, h *Observed) bool {
	was := &c.from
	return c.seen != nil && c.share.Generation == share.Generation && isSameSlice(c.share.Placements, share.Placements) &&
		was.Report == h.Report && isSameSlice(was.Owned, h.Owned) && isSameSlice(was.Own, h.Own) &&
		isSameSlice(was.Health, h.Health) && slices.Equal(was.Disks, h.Disks) &&
		slices.Equal(was.Mounted, h.Mounted) && maps.EqualFunc(was.Pooled, h.Pooled, slices.Equal)
}

func isSameSlice[T any](a, b []T) bool { return len(a) == len(b) && (len(a) == 0 || &a[0] == &b[0]) }

// compareReports returns the fields of Seen that Observe does not copy from h.
func compareReports(r *blueprint.Renderer, nodeID string, h Observed) *Seen {
	s := new(Seen)
	o := observer{owned: make(map[RefKey]*Owned, len(h.Owned)), lines: make(map[resource.Ref]*resource.Line, len(h.Owned)), health: map[string]*api.PlacementHealth{}}
	for i := range h.Health {
		o.health[h.Health[i].ID] = &h.Health[i]
		o.noteClock(h.Health[i].Since)
		if results := h.Health[i].Tasks; len(results) > 0 {
			if s.Tasks == nil {
				s.Tasks = map[string][]api.TaskResult{}
			}
			s.Tasks[h.Health[i].ID] = results
		}
	}
	s.HealthClock = o.clock
	mounted := slices.Clone(h.Mounted) // disk IDs; a Ref has only the path
	for i := range h.Owned {
		own := &h.Owned[i]
		if o.owned[own.Ref] = own; resource.Ref(own.Ref).Kind() == resource.KindDisk {
			mounted = append(mounted, own.Applied.ID)
		}
	}
	if h.Report != nil {
		o.noteClock(h.Report.Finished)
		o.restarting = h.Report.Restarting
		for i := range h.Report.Lines {
			o.lines[h.Report.Lines[i].Ref] = &h.Report.Lines[i]
		}
		s.CurrentGeneration = h.Report.Generation
		s.Reconciled, s.Reverts = o.reconciledGeneration(h.Report), h.Report.Reverts
		for i := range h.Own {
			l := o.lines[h.Own[i].Ref()]
			s.OwnFailed = s.OwnFailed || l != nil && l.Outcome == resource.OutcomeFailed
		}
	}
	for _, id := range h.Disks {
		s.Disks = append(s.Disks, SeenDisk{ID: id, InUse: slices.Contains(mounted, id)})
	}
	for id, refs := range h.Pooled {
		if s.Pooled == nil {
			s.Pooled = map[string]string{}
		}
		s.Pooled[id] = o.poolReason(refs)
	}
	if n := r.Node(nodeID); n != nil {
		s.Placements = o.observePlacements(r, n, h.Own)
	}
	return s
}

// poolReason returns the agent's reason that a disk is still in the pool.
func (o *observer) poolReason(refs []resource.Ref) string {
	for _, ref := range refs {
		if l := o.lines[ref]; l != nil && l.Reason != "" {
			return l.Reason
		}
	}
	return "the agent has not confirmed that the disk has left the pool"
}

// An observer compares an agent's reports with its declaration.
type observer struct {
	owned  map[RefKey]*Owned
	lines  map[resource.Ref]*resource.Line
	health map[string]*api.PlacementHealth
	clock  time.Time // the latest time that the node has reported

	restarting bool // see resource.Report.Restarting
}

func (o *observer) noteClock(t time.Time) {
	if t.After(o.clock) {
		o.clock = t
	}
}

// reconciledGeneration returns the generation that a report shows as fully applied and
// verified. It returns 0 for a rejected or interrupted declaration.
func (o *observer) reconciledGeneration(r *resource.Report) int64 {
	if l := o.lines[resource.DeclarationRef]; l != nil && l.Outcome == resource.OutcomeFailed {
		return 0
	}
	return r.Generation
}

// mayExist reports whether a resource may still exist on the node. It consults both the
// agent's list of owned resources and its last report, since either may be older.
// Locally created resources do not count.
func (o *observer) mayExist(ref resource.Ref) bool {
	if own := o.owned[keyOf(ref)]; own != nil {
		return !own.Local
	}
	l := o.lines[ref]
	return l != nil && !l.Released()
}

func (o *observer) observePlacements(r *blueprint.Renderer, n *api.BlueprintNode, own []resource.Resource) (all []SeenPlacement) {
	var stops []*api.BlueprintPlacement
	for i := range n.Placements {
		switch p := &n.Placements[i]; {
		case p.Declared():
			now, besides, err := r.Refs(n, p)
			if err != nil {
				continue // not declared to the node; Lint reports the error
			}
			if seen, found := o.observeDeclared(p, now, besides); found {
				// Without a check, the health is the state of the placement's services and
				// containers, if it has any.
				if r.HasHealthCheck(p) || o.health[p.ID] != nil {
					o.applyHealth(&seen, p.Since, r.HasHealthCommand(p))
				}
				if !seen.Healthy && !seen.Locked {
					o.applyDoubt(&seen, r, p)
				}
				if h := o.health[p.ID]; h != nil && h.Guest != nil {
					seen.Guest, seen.GuestOutdated = h.Guest, h.Generation < p.Since
					if !r.HasHealthCheck(p) {
						seen.BootedAt = h.Guest.BootedAt
					}
				}
				all = append(all, seen)
			}
		case p.DeclaredStopped(), p.StopPending():
			stops = append(stops, p)
		}
	}
	if len(stops) == 0 {
		return all
	}
	return append(all, o.observeStops(r, n, stops, own)...)
}

// observeDeclared returns the state of a declared placement and whether any of it
// exists. A report may omit resources that are ok, provided the agent owns them.
func (o *observer) observeDeclared(p *api.BlueprintPlacement, now, besides []resource.Ref) (seen SeenPlacement, found bool) {
	seen = SeenPlacement{ID: p.ID}
	for _, ref := range besides {
		found = found || o.mayExist(ref)
	}
	for _, ref := range now {
		own, l := o.owned[keyOf(ref)], o.lines[ref]
		found = found || own != nil || l != nil
		seen.Failed = seen.Failed || l != nil && l.Outcome == resource.OutcomeFailed
		reason := ""
		switch {
		case l != nil && l.Locked:
			seen.Locked, reason = true, fmt.Sprintf("%s: %s", ref, l.Reason)
		case l != nil && l.Withheld && l.Released(): // as it must be
		case l != nil && l.Released():
			reason = fmt.Sprintf("the agent no longer manages %s", ref)
		case l != nil && l.Outcome != resource.OutcomeOK && l.Outcome != resource.OutcomeChanged:
			reason = fmt.Sprintf("%s is %s%s", ref, l.Outcome, reasonSuffix(l.Reason))
		case ref == resource.AgentPackage && o.restarting:
			reason = "the new version of the agent has not connected yet"
		case l != nil:
		case own == nil:
			reason = fmt.Sprintf("the agent does not report %s", ref)
		case own.Pending:
			reason = fmt.Sprintf("the agent has not finished creating %s", ref)
		case own.Conflict:
			reason = fmt.Sprintf("%s differs from its declaration and the conflict is unresolved", ref)
		}
		if seen.Reason == "" && reason != "" {
			seen.Reason = reason
			seen.Kept = l != nil && l.Outcome == resource.OutcomeKept && !l.Released() || l == nil && own != nil && own.Conflict
		}
	}
	seen.Healthy = found && seen.Reason == ""
	seen.CaughtUp = seen.Healthy
	return seen, found
}

// applyDoubt adds what its probe says about a placement that is not healthy.
func (o *observer) applyDoubt(seen *SeenPlacement, r *blueprint.Renderer, p *api.BlueprintPlacement) {
	passed := !r.HasHealthCheck(p)
	h := o.health[p.ID]
	if h != nil {
		passed = !h.Failing && h.Generation >= p.Since && (h.RanCommand || !r.HasHealthCommand(p))
	}
	seen.Doubtful = h == nil || h.Healthy && h.CaughtUp
	seen.Answers = seen.Doubtful && passed && !o.restarting
}

// applyHealth adds a placement's health check result.
func (o *observer) applyHealth(seen *SeenPlacement, since int64, hasCommand bool) {
	if !seen.Healthy {
		return
	}
	h := o.health[seen.ID]
	if h == nil || hasCommand && !h.RanCommand && h.Generation >= since {
		seen.Healthy, seen.CaughtUp, seen.Reason = false, false, "its agent has not reported its health"
		return
	}
	seen.Healthy, seen.CaughtUp = h.Healthy, h.Healthy && h.CaughtUp
	seen.Outdated, seen.Failing, seen.Since = h.Generation < since, h.Failing, h.Since
	seen.HealthyFor = o.clock.Sub(h.Since)
	if !seen.CaughtUp {
		seen.Reason = h.Reason
	}
}
