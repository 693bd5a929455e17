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

// This file compares a node's systemd services after its turn with those that ran before. It also
// keeps a reboot from stopping a workload for good, unless a person has accepted that. Agents report
// their services with each probe.

// servicesGrace is how long after a node's return a service may be down before the node fails. Many
// services fail a few times until the network and their peers are up. A service that is still
// starting gets until the rollout's deadline.
const servicesGrace = time.Minute

// maxDifference limits how many names api.RolloutNode.Difference stores, because the node chooses
// them. If there are more, the rollout halts again for the next ones once a person has accepted
// these.
const maxDifference = 100

func limitDifference(names []string) []string {
	return slices.Clone(names[:min(len(names), maxDifference)])
}

// Services is what a node's agent has reported on its units.
type Services struct {
	Reported  bool     // the agent has reported its services
	Unchecked string   // why it could not list them, or ""
	Losses    []string // the workloads that a reboot would stop for good; see api.Services.Losses
	// Before is the report from when the node's turn began, and Now the latest. Both are nil outside a turn.
	Before, Now *api.Services
}

// lossBlocker returns why a node's turn must not begin, if its reboot would stop workloads that
// nothing starts again and that no person has given up. Otherwise it returns "". A recurring patch
// then skips the node, and any other rollout halts. Even a forced rollout halts, because forcing it
// does not name those workloads.
func (rr *rebootRollout) lossBlocker(entry *api.RolloutNode, n *node) string {
	if !rr.turnOf(entry).mayReboot || rr.rollout.RollbackOf != "" {
		return ""
	}
	losses := limitDifference(withoutGivenUp(n.input.Boot.Services.Losses, entry))
	if len(losses) == 0 {
		return ""
	}
	reason := describeLosses(losses)
	if rr.rollout.Recurring && !entry.Repair {
		rr.setStep(entry, api.RebootSkipped, reason)
		entry.Difference = losses
		return reason
	}
	entry.Difference, rr.rolloutsChanged = losses, true
	rr.transition(rr.rollout, lifecycle.HaltRollout,
		"node "+entry.Title+" has not begun its turn: "+reason+rr.acceptAdvice(entry))
	return reason
}

func describeLosses(names []string) string {
	return "a reboot would stop " + api.ListSome(names) + " for good"
}

func withoutGivenUp(names []string, entry *api.RolloutNode) []string {
	return slices.DeleteFunc(slices.Clone(names), func(name string) bool { return slices.Contains(entry.GivenUp, name) })
}

// acceptAdvice returns the end of a message, with the command that accepts entry.Difference.
func (rr *rebootRollout) acceptAdvice(entry *api.RolloutNode) string {
	return fmt.Sprintf(`; to accept that, run "muster rollout resume %s --confirm %s"`, rr.rollout.ID, entry.DifferenceCode())
}

// reportSkippedNodes adds an item to the fleet status for each node that a recurring patch has skipped
// to protect its workloads.
func (p *plan) reportSkippedNodes(r *api.Rollout) {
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

// retry gives a failed node another attempt, because its rollout was resumed. If only its services
// differed, they are checked again without another reboot. n may be nil.
func (rr *rebootRollout) retry(entry *api.RolloutNode, n *node) {
	hasItsImage := n != nil && (entry.Image.Digest == "" || entry.Image.Digest == n.input.Boot.Running.Digest)
	if len(entry.Difference) > 0 && hasItsImage {
		rr.setStep(entry, api.RebootVerifying, "")
		return
	}
	rr.setStep(entry, api.RebootPending, "")
}

// A serviceVerdict is the result of comparing a node's services with those from before its turn.
type serviceVerdict struct {
	problem string   // empty if the services are as they were
	units   []string // the services that problem names
	// settled means that those services have had their time to come up, and none is still starting.
	settled   bool
	lastStart int64 // see api.RolloutNode.LastStart
	restarted bool  // all services run, but one has restarted since the node became healthy
}

// checkServices compares the services of a node that is being verified with those from before its
// turn. While they differ, it requests a probe, which makes the agent report them again.
func (rr *rebootRollout) checkServices(entry *api.RolloutNode, n *node) (v serviceVerdict) {
	s := n.input.Boot.Services
	if s.Before == nil || s.Before.Unchecked != "" {
		return v
	}
	if !n.isReachable() || n.input.Seen == nil {
		return v // rebootProblem reports this
	}
	readAt := n.probedAt(rr.input.CreatedAt)
	switch {
	case s.Now.BootID != n.input.Boot.ID, entry.HealthyAt.IsZero() && readAt.Before(entry.StepAt):
		v.problem = "it has not reported its services"
	case s.Now.Unchecked != "":
		v.problem = "its services are unknown: " + s.Now.Unchecked
	default:
		v = compareServices(s.Before, s.Now, entry, rr.turnOf(entry).mayReboot)
		v.settled = v.settled && !readAt.Before(entry.StepAt.Add(servicesGrace)) && n.hasFreshProbe()
	}
	if v.problem != "" {
		rr.requestProbe(n)
	}
	return v
}

// compareServices returns how the services in now differ from those in before. It excuses services
// that had already failed, that a person has given up, or that the turn was expected to stop.
func compareServices(before, now *api.Services, entry *api.RolloutNode, rebooted bool) (v serviceVerdict) {
	var problems []string
	starting := false
	add := func(name, problem string) {
		v.units = append(v.units, name)
		problems = append(problems, name+" "+problem)
	}
	running := map[string]api.RunningService{}
	for _, s := range now.Running {
		running[s.Name] = s
	}
	excused := setOf(slices.Concat(before.Failed, entry.GivenUp))
	var newest api.RunningService
	for _, old := range before.Running {
		current, runs := running[old.Name]
		switch {
		case excused[old.Name]:
		case old.Manual && rebooted: // nothing starts it at boot, and lossBlocker has allowed that loss
		case old.For != "" && !slices.Contains(now.Declared, old.For): // the placement that needed it has moved or stopped
			excused[old.Name] = true
		case runs:
			if current.StartedAt > newest.StartedAt {
				newest = current
			}
		case slices.Contains(now.Failed, old.Name), slices.Contains(now.Starting, old.Name): // reported below
		case isInstalled(now, old.Name), // an uninstalled service is excused
			old.Manual && !isInstalled(before, old.Name): // a transient service never had a unit file
			add(old.Name, "is no longer running")
		}
	}
	for _, name := range now.Failed {
		if !excused[name] {
			add(name, "has failed")
		}
	}
	for _, name := range now.Starting { // a service can hang for minutes at boot before it fails
		if !excused[name] && !slices.Contains(before.Starting, name) {
			add(name, "is still starting")
			starting = true
		}
	}
	v.settled = len(v.units) > 0 && !starting
	v.lastStart = newest.StartedAt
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

// failForServices fails a node whose services still differ after they have had time to come up, if
// nothing else is wrong with the node. A person can then accept the difference. It reports whether
// it failed the node. change is turn.change.
func (rr *rebootRollout) failForServices(entry *api.RolloutNode, n *node, v serviceVerdict, change string) bool {
	if len(v.units) == 0 || !v.settled && !rr.isOverdue(entry) {
		return false
	}
	differing := *entry
	differing.Difference = v.units
	if other, _ := n.rebootProblem(new(differing.AcceptingDifference())); other != "" {
		return false
	}
	differing.Difference = limitDifference(v.units)
	advice := rr.acceptAdvice(&differing)
	if rr.rollout.Forced { // a forced rollout does not halt, so there is nothing to resume
		advice = ""
	}
	rr.fail(entry, "after %s, %s%s", change, v.problem, advice)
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

// verifiedReason returns the Reason for a node whose turn is done. It says if the node's services
// could not be checked, and is otherwise "".
func verifiedReason(n *node) string {
	switch before := n.input.Boot.Services.Before; {
	case before == nil:
		return "its services are unchecked: its agent had not reported them"
	case before.Unchecked != "":
		return "its services are unchecked: " + before.Unchecked
	}
	return ""
}
