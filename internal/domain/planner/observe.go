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
	Own               []resource.Resource // the resources declared directly on the node, not by a module
	Profile           inventory.Profile
	Capacity          module.Capacity
	Disks             []string // IDs of the attached disks
	// Mounted lists the IDs of the disks that are being removed and that the agent still has mounted. It
	// includes such a disk even if the ID in its file system differs from the control plane's ID for it.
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
// The control plane stores this part a second time, so a new field is zero until a node reports again.
type Owned struct {
	Ref      RefKey `json:"ref"`
	Local    bool   `json:"local,omitzero"`
	Pending  bool   `json:"begun,omitzero"`
	Conflict bool   `json:"conflict,omitzero"`
	Stopped  bool   `json:"stopped,omitzero"`
	Applied  struct {
		ID       string `json:"id"`       // resource.FieldID
		Identity string `json:"identity"` // resource.FieldIdentity
	} `json:"applied,omitzero"`
}

// A RefKey represents a resource.Ref of any length in at most maxRefKey bytes. It is the Ref itself
// if that is short, and otherwise its beginning followed by its SHA-256 digest.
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
func (key *RefKey) UnmarshalText(ref []byte) error {
	*key = keyOf(ref)
	return nil
}

// An ObserveCache remembers the result of comparing one node's placements with its agent's reports.
// Repeating that comparison would be most of the cost of every plan. The zero value is empty.
type ObserveCache struct {
	planned  api.BlueprintNode // the input of the comparison
	observed Observed
	seen     *Seen // its result
}

// Observe returns the observed state of a node's placements in the blueprint of r. It recognizes
// unchanged input by comparing pointers, so neither blueprints nor reports may be modified. The
// lists and maps in the result are shared with the cache.
func (c *ObserveCache) Observe(r *blueprint.Renderer, nodeID string, observed Observed) Seen {
	var planned api.BlueprintNode
	if n := r.Node(nodeID); n != nil {
		planned = *n
	}
	if !c.isValid(&planned, &observed) {
		*c = ObserveCache{planned, observed, compareReports(r, nodeID, observed)}
	}
	s := *c.seen
	s.CurrentGeneration = max(s.CurrentGeneration, observed.CurrentGeneration)
	s.Age, s.HealthAt = observed.Age, observed.HealthAt
	s.Profile, s.Capacity = observed.Profile, observed.Capacity
	s.Unknown, s.RestartedAt = observed.Unknown, observed.RestartedAt
	if s.Unknown != "" { // the node's current health is unknown, so its last results cannot be relied on
		s.Placements = slices.Clone(s.Placements)
		for i := range s.Placements {
			s.Placements[i].Outdated = true
		}
	}
	return s
}

// isValid reports whether everything that compareReports reads is the same as for the cached result.
func (c *ObserveCache) isValid(planned *api.BlueprintNode, observed *Observed) bool {
	// Rendering a placement also reads other parts of the blueprint, such as its module. Those need no
	// comparison, because the node's generation changes whenever they affect its declaration.
	if c.seen == nil || c.planned.Generation != planned.Generation || !isSameSlice(c.planned.Placements, planned.Placements) {
		return false
	}
	old := &c.observed
	if old.Report != observed.Report || !isSameSlice(old.Health, observed.Health) {
		return false
	}
	if !isSameSlice(old.Owned, observed.Owned) || !isSameSlice(old.Own, observed.Own) {
		return false
	}
	return slices.Equal(old.Disks, observed.Disks) && slices.Equal(old.Mounted, observed.Mounted) &&
		maps.EqualFunc(old.Pooled, observed.Pooled, slices.Equal)
}

// isSameSlice reports whether a and b are the same elements in memory.
func isSameSlice[T any](a, b []T) bool { return len(a) == len(b) && (len(a) == 0 || &a[0] == &b[0]) }

// compareReports compares a node's placements with its agent's reports. It fills the fields of Seen
// that Observe does not simply copy.
func compareReports(r *blueprint.Renderer, nodeID string, observed Observed) *Seen {
	s := new(Seen)
	o := observer{
		owned:  make(map[RefKey]*Owned, len(observed.Owned)),
		lines:  make(map[resource.Ref]*resource.Line, len(observed.Owned)),
		health: map[string]*api.PlacementHealth{},
	}
	for i := range observed.Health {
		health := &observed.Health[i]
		o.health[health.ID] = health
		o.noteClock(health.Since)
		if len(health.Tasks) > 0 {
			if s.Tasks == nil {
				s.Tasks = map[string][]api.TaskResult{}
			}
			s.Tasks[health.ID] = health.Tasks
		}
	}
	s.HealthClock = o.clock
	mounted := slices.Clone(observed.Mounted) // disk IDs
	for i := range observed.Owned {
		owned := &observed.Owned[i]
		o.owned[owned.Ref] = owned
		if resource.Ref(owned.Ref).Kind() == resource.KindDisk {
			mounted = append(mounted, owned.Applied.ID)
		}
	}
	if observed.Report != nil {
		o.noteClock(observed.Report.Finished)
		o.restarting = observed.Report.Restarting
		for i := range observed.Report.Lines {
			o.lines[observed.Report.Lines[i].Ref] = &observed.Report.Lines[i]
		}
		s.CurrentGeneration = observed.Report.Generation
		s.Reconciled, s.Reverts = o.reconciledGeneration(observed.Report), observed.Report.Reverts
		asks := slices.ContainsFunc(observed.Report.Lines, func(l resource.Line) bool { return l.AwaitsRuntimeRestart })
		s.AwaitsRuntimeRestart = asks && !observed.Report.InProgress()
		for i := range observed.Own {
			l := o.lines[observed.Own[i].Ref()]
			s.OwnFailed = s.OwnFailed || l != nil && l.Outcome == resource.OutcomeFailed
		}
	}
	for _, id := range observed.Disks {
		s.Disks = append(s.Disks, SeenDisk{ID: id, InUse: slices.Contains(mounted, id)})
	}
	for id, refs := range observed.Pooled {
		if s.Pooled == nil {
			s.Pooled = map[string]string{}
		}
		s.Pooled[id] = o.poolReason(refs)
	}
	if n := r.Node(nodeID); n != nil {
		s.Placements = o.observePlacements(r, n, observed.Own)
	}
	return s
}

// poolReason returns the agent's reason why a disk is still in the node's storage pool. refs lists the
// resources that remove the disk from the pool.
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
	owned  map[RefKey]*Owned               // the resources that the agent manages
	lines  map[resource.Ref]*resource.Line // the result of its last apply
	health map[string]*api.PlacementHealth // by placement ID
	clock  time.Time                       // the latest time that the node has reported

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
// A resource that was applied from a file on the machine, not by the control plane, does not count.
func (o *observer) mayExist(ref resource.Ref) bool {
	if owned := o.owned[keyOf(ref)]; owned != nil {
		return !owned.Local
	}
	line := o.lines[ref]
	return line != nil && !line.Released()
}

// observePlacements returns the observed state of those placements of node n that exist there, at least
// in part. directResources holds the resources declared directly on the node, not by a module.
func (o *observer) observePlacements(r *blueprint.Renderer, n *api.BlueprintNode, directResources []resource.Resource) (all []SeenPlacement) {
	var stops []*api.BlueprintPlacement
	for i := range n.Placements {
		p := &n.Placements[i]
		if !p.Declared() {
			if p.DeclaredStopped() || p.StopPending() {
				stops = append(stops, p)
			}
			continue
		}
		current, anyPhase, err := r.Refs(n, p)
		if err != nil {
			continue // it cannot be rendered, so the node never received it; Lint reports the error
		}
		seen, found := o.observeDeclared(p, current, anyPhase)
		if !found {
			continue
		}
		// If the module has no health check, the agent reports the state of the placement's services and
		// containers as its health. If the placement has none of those either, no health report is expected.
		health := o.health[p.ID]
		hasNoProblem := seen.Healthy
		if health != nil || r.HasHealthCheck(p) {
			o.applyHealth(&seen, p.Since, r.HasHealthCommand(p))
		}
		// Until the agent has finished applying a placement, its probes say nothing about the new revision.
		// Only the failure of a placement that has been verified counts at once.
		if hasNoProblem && seen.InProgress != "" {
			seen.Outdated = seen.Healthy || p.Unverified != nil
		}
		if !seen.Healthy && !seen.Locked {
			o.applyDoubt(&seen, r, p)
		}
		if health != nil && health.Guest != nil {
			seen.Guest = health.Guest
			seen.GuestOutdated = health.Generation < p.Since || seen.InProgress != ""
			if !r.HasHealthCheck(p) {
				seen.BootedAt = health.Guest.BootedAt
			}
		}
		all = append(all, seen)
	}
	if len(stops) == 0 {
		return all
	}
	return append(all, o.observeStops(r, n, stops, directResources)...)
}

// observeDeclared returns the state of a declared placement's resources, and whether any of them
// exists. The argument current lists the resources that p declares now, and anyPhase those of all
// phases of a live move. A resource that is missing from the agent's last report counts as ok, provided
// that the agent lists it among the resources that it manages.
func (o *observer) observeDeclared(p *api.BlueprintPlacement, current, anyPhase []resource.Ref) (seen SeenPlacement, found bool) {
	seen = SeenPlacement{ID: p.ID}
	for _, ref := range anyPhase {
		found = found || o.mayExist(ref)
	}
	for _, ref := range current {
		owned, line := o.owned[keyOf(ref)], o.lines[ref]
		found = found || owned != nil || line != nil
		if line != nil && line.Outcome == resource.OutcomeFailed {
			seen.Failed, seen.FailedResources = true, append(seen.FailedResources, ref)
		}
		reason := ""
		switch {
		case line != nil && line.IsPending():
			seen.noteProgress(line)
		case line != nil && line.Locked:
			seen.Locked, reason = true, fmt.Sprintf("%s: %s", ref, line.Reason)
		case line != nil && line.Paused:
			// Changes made by hand during a pause leave the verdict to the health checks. But a revision that
			// the agent has not applied must not pass its verification.
			if !line.Drift && p.Unverified != nil {
				reason = fmt.Sprintf("%s is not applied, because %s", ref, configPausedReason)
			}
		case line != nil && line.Withheld && line.Released(): // a revoked account, which is rightly absent
		case line != nil && line.Released():
			reason = fmt.Sprintf("the agent no longer manages %s", ref)
		case line != nil && line.Outcome == resource.OutcomeFailed:
			reason = fmt.Sprintf("%s has failed%s", ref, reasonSuffix(line.Reason))
		case line != nil && line.Outcome != resource.OutcomeOK && line.Outcome != resource.OutcomeChanged:
			reason = fmt.Sprintf("%s is %s%s", ref, line.Outcome, reasonSuffix(line.Reason))
		case ref == resource.AgentPackage && o.restarting:
			reason = "the new version of the agent has not connected yet"
		case line != nil: // it is as declared
		case owned == nil:
			reason = fmt.Sprintf("the agent does not report %s", ref)
		case owned.Pending:
			reason = fmt.Sprintf("the agent has not finished creating %s", ref)
		case owned.Conflict:
			reason = fmt.Sprintf("%s differs from its declaration and the conflict is unresolved", ref)
		}
		if seen.Reason == "" && reason != "" {
			// The first problem becomes the placement's reason. Kept says that it waits for a person's decision.
			seen.Reason = reason
			if line != nil {
				seen.Kept = line.Outcome == resource.OutcomeKept && !line.Released() && !line.Paused
			} else {
				seen.Kept = owned != nil && owned.Conflict
			}
		}
	}
	seen.Healthy = found && seen.Reason == ""
	seen.CaughtUp = seen.Healthy
	return seen, found
}

// noteProgress sets InProgress from the line of one of the placement's resources that has no result yet.
// A resource's own job explains more than its wait for another.
func (seen *SeenPlacement) noteProgress(line *resource.Line) {
	if seen.InProgress == "" || line.JobSince != nil {
		seen.InProgress = fmt.Sprintf("%s: %s", line.Ref, line.Reason)
	}
}

// applyDoubt records whether a placement that does not count as healthy may nevertheless still be serving.
// It sets seen.Doubtful if no health probe has found the placement down, and also seen.Answers if the
// placement has passed a probe of its current revision, or has nothing to probe.
func (o *observer) applyDoubt(seen *SeenPlacement, r *blueprint.Renderer, p *api.BlueprintPlacement) {
	passed := !r.HasHealthCheck(p)
	health := o.health[p.ID]
	if health != nil {
		isComplete := health.RanCommand || !r.HasHealthCommand(p)
		passed = isComplete && !health.Failing && health.Generation >= p.Since
	}
	passesChecks := health != nil && health.Healthy && health.CaughtUp
	seen.Doubtful = health == nil || passesChecks || health.Serving
	seen.Answers = seen.Doubtful && passed && !o.restarting
}

// applyHealth updates seen with the result of the placement's health probe. It does nothing unless the
// placement's resources are all as declared. sinceGeneration is the first generation that declared the
// placement in its current form. hasCommand says whether the placement's module has a health command.
func (o *observer) applyHealth(seen *SeenPlacement, sinceGeneration int64, hasCommand bool) {
	if !seen.Healthy {
		return
	}
	health := o.health[seen.ID]
	isMissing := health == nil
	if !isMissing && hasCommand { // a probe of the current revision counts only if it ran that command
		isMissing = health.Generation >= sinceGeneration && !health.RanCommand
	}
	if isMissing {
		seen.Healthy, seen.CaughtUp = false, false
		seen.Reason = "its agent has not reported its health"
		return
	}
	seen.Healthy, seen.CaughtUp = health.Healthy, health.Healthy && health.CaughtUp
	seen.Outdated = health.Generation < sinceGeneration
	seen.Failing, seen.Since = health.Failing, health.Since
	seen.HealthyFor = o.clock.Sub(health.Since)
	if !seen.CaughtUp {
		seen.Reason = health.Reason
	}
}
