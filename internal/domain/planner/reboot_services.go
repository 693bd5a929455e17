package planner

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/lifecycle"
)

// This file verifies a node's turn against the services that ran before it, and keeps a turn from stopping
// what nobody has given up. Agents read their units for each probe.

// servicesGrace is how long after a node's return a service may be down, unless it is still starting.
// Many fail a few times until the network and their peers are there.
const servicesGrace = time.Minute

// maxDifference limits the names, which a node chooses, that a blueprint stores as its difference. Once a person
// has accepted them, the rollout halts for the next ones.
const maxDifference = 100

func limitDifference(names []string) []string {
	return slices.Clone(names[:min(len(names), maxDifference)])
}

// Services is what a node's agent has reported on its units.
type Services struct {
	Reported  bool
	Unchecked string   // as in api.Services
	Losses    []string // see api.Services.Losses
	// Before is the report from when the node's turn began, and Now the latest. Both are nil outside a turn.
	Before, Now *api.Services
}

// lossBlocker returns why a turn that is otherwise ready must not begin, or "". A recurring patch then
// skips the node, and any other rollout halts. That holds for a forced one too, because forcing names no workloads.
func (b *reboot) lossBlocker(entry *api.RolloutNode, n *node) string {
	if !b.turnOf(entry).mayReboot || b.r.RollbackOf != "" {
		return ""
	}
	losses := limitDifference(withoutGivenUp(n.in.Boot.Services.Losses, entry))
	if len(losses) == 0 {
		return ""
	}
	reason := describeLosses(losses)
	if b.r.Recurring && !entry.Repair {
		b.setStep(entry, api.RebootSkipped, reason)
		entry.Difference = losses
		return reason
	}
	entry.Difference, b.rolloutsChanged = losses, true
	b.transition(b.r, lifecycle.HaltRollout, "node "+entry.Title+" has not begun its turn: "+reason+b.acceptAdvice(entry))
	return reason
}

func describeLosses(names []string) string {
	return "a reboot would stop " + api.ListSome(names) + " for good"
}

func withoutGivenUp(names []string, entry *api.RolloutNode) []string {
	return slices.DeleteFunc(slices.Clone(names), func(name string) bool { return slices.Contains(entry.GivenUp, name) })
}

func (b *reboot) acceptAdvice(entry *api.RolloutNode) string {
	return fmt.Sprintf(`; to accept that, run "muster rollout resume %s --confirm %s"`, b.r.ID, entry.DifferenceCode())
}

// reportLeftAlone tells the status of the nodes that a recurring patch has skipped to protect their workloads.
func (p *plan) reportLeftAlone(r *api.Rollout) {
	if !r.Recurring {
		return
	}
	for _, entry := range r.Nodes {
		if entry.Step == api.RebootSkipped && len(entry.Difference) > 0 && p.findNode(entry.ID) != nil {
			p.reportAdvice(subject{node: entry.ID}, api.AttentionSecurityUpdates, "machine patch "+entry.ID,
				"the recurring patch left it alone, because %s; to patch it all the same", describeLosses(entry.Difference))
		}
	}
}

// retry continues with a failed node whose rollout was resumed. If only its services differed, they are
// checked again without another reboot.
func (b *reboot) retry(entry *api.RolloutNode, n *node) {
	hasItsImage := n != nil && (entry.Image.Digest == "" || entry.Image.Digest == n.in.Boot.Running.Digest)
	if len(entry.Difference) > 0 && hasItsImage {
		b.setStep(entry, api.RebootVerifying, "")
		return
	}
	b.setStep(entry, api.RebootPending, "")
}

// A serviceVerdict is the result of comparing a node's services with those from before its turn.
type serviceVerdict struct {
	problem string   // empty if they are as they were
	units   []string // those that problem names
	// settled is set if the units had their time to come up, and are not starting.
	settled   bool
	lastStart int64 // see api.RolloutNode.LastStart
	restarted bool  // all of them run, but one has started again since the node became healthy
}

// checkServices compares the services of a node that is being verified, and asks for a probe until they agree.
func (b *reboot) checkServices(entry *api.RolloutNode, n *node) (v serviceVerdict) {
	s := n.in.Boot.Services
	if s.Before == nil || s.Before.Unchecked != "" {
		return v
	}
	if !n.isReachable() || n.in.Seen == nil {
		return v // that is the node's problem
	}
	switch readAt := b.in.CreatedAt.Add(-n.in.Seen.Age); {
	case s.Now.BootID != n.in.Boot.ID, entry.HealthyAt.IsZero() && readAt.Before(entry.StepAt):
		v.problem = "it has not reported its services"
	case s.Now.Unchecked != "":
		v.problem = "its services are unknown: " + s.Now.Unchecked
	default:
		v = compareServices(s.Before, s.Now, entry, b.turnOf(entry).mayReboot)
		v.settled = v.settled && !readAt.Before(entry.StepAt.Add(servicesGrace)) && n.isFresh()
	}
	if v.problem != "" {
		b.requestProbe(n)
	}
	return v
}

// compareServices returns how now differs from before, apart from what a turn may change.
func compareServices(before, now *api.Services, entry *api.RolloutNode, rebooted bool) (v serviceVerdict) {
	var problems []string
	starting := false
	add := func(name, problem string) {
		v.units, problems = append(v.units, name), append(problems, name+" "+problem)
	}
	running := map[string]api.RunningService{}
	for _, s := range now.Running {
		running[s.Name] = s
	}
	excused := setOf(slices.Concat(before.Failed, entry.GivenUp))
	var newest api.RunningService
	for _, was := range before.Running {
		is, runs := running[was.Name]
		switch {
		case excused[was.Name]:
		case was.Manual && rebooted: // lossBlocker has let the turn begin
		case was.For != "" && !slices.Contains(now.Declared, was.For): // its placement has moved or stopped
			excused[was.Name] = true
		case runs:
			if is.StartedAt > newest.StartedAt {
				newest = is
			}
		case slices.Contains(now.Failed, was.Name), slices.Contains(now.Starting, was.Name): // reported below
		case isInstalled(now, was.Name), was.Manual && !isInstalled(before, was.Name): // the latter is transient
			add(was.Name, "is no longer running")
		}
	}
	for _, name := range now.Failed {
		if !excused[name] {
			add(name, "has failed")
		}
	}
	for _, name := range now.Starting { // a job of the boot can hang for minutes before it fails
		if !excused[name] && !slices.Contains(before.Starting, name) {
			add(name, "is still starting")
			starting = true
		}
	}
	v.settled, v.lastStart = len(v.units) > 0 && !starting, newest.StartedAt
	if len(v.units) == 0 && !entry.HealthyAt.IsZero() && newest.StartedAt > entry.LastStart {
		add(newest.Name, "has restarted")
		v.restarted = true
	}
	slices.Sort(v.units)
	if len(problems) > 0 {
		v.problem = api.ListSome(problems)
	}
	return v
}

// isInstalled reports whether a service, or the template of an instance, has a unit file.
func isInstalled(s *api.Services, name string) bool {
	template, _, isInstance := strings.Cut(name, "@")
	return slices.Contains(s.Installed, name) || isInstance && slices.Contains(s.Installed, template+"@.service")
}

// failForServices fails a node whose services have had their time, if nothing else is wrong with it. A person
// can then accept the difference. It reports whether it did.
func (b *reboot) failForServices(entry *api.RolloutNode, n *node, v serviceVerdict, change string) bool {
	if len(v.units) == 0 || !v.settled && !b.isOverdue(entry) {
		return false
	}
	differing := *entry
	differing.Difference = v.units
	if other, _ := n.rebootProblem(new(differing.AcceptingDifference())); other != "" {
		return false
	}
	differing.Difference = limitDifference(v.units)
	advice := b.acceptAdvice(&differing)
	if b.r.Forced { // it does not halt
		advice = ""
	}
	b.fail(entry, "after %s, %s%s", change, v.problem, advice)
	entry.Difference = differing.Difference
	return true
}

// failsOnlyIn reports whether the node's last apply failed for nothing but the named services.
func (b *Boot) failsOnlyIn(services []string) bool {
	isOther := func(ref resource.Ref) bool {
		return ref.Kind() != resource.KindService || !slices.Contains(services, ref.Key())
	}
	return len(b.FailedResources) > 0 && !slices.ContainsFunc(b.FailedResources, isOther)
}

// verifiedReason returns the reason of a node whose turn is done, which says what was not checked.
func verifiedReason(n *node) string {
	switch before := n.in.Boot.Services.Before; {
	case before == nil:
		return "its services are unchecked: its agent had not reported them"
	case before.Unchecked != "":
		return "its services are unchecked: " + before.Unchecked
	}
	return ""
}
