package planner

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/lifecycle"
)

// A rollout reboots or patches each node in that node's "turn". This file compares a node's systemd
// services after its turn with those that ran before; reboot_network.go adds its interfaces. It also keeps a
// reboot from stopping a workload for good, unless a person has accepted that. Agents report their services
// with each health probe.

// servicesGrace is how long a service may be down after its node is back from a reboot or patch, before
// the rollout counts the node as failed. Many services fail a few times until the network and their peers
// are up. A service that is still starting gets until the rollout's deadline.
const servicesGrace = time.Minute

// maxDifference limits how many names of services and workloads api.RolloutNode.Difference stores, because
// the names come from the node, which could send any number. If there are more, a person accepts the loss of
// the first maxDifference, and the rollout then halts again to show the next names.
const maxDifference = 100

func limitDifference(names []string) []string {
	return slices.Clone(names[:min(len(names), maxDifference)])
}

// Services is what a node's agent has reported on its units, its interfaces and its leftovers.
type Services struct {
	Reported  bool     // the agent has reported its services
	Unchecked string   // why it could not list them, or ""
	Losses    []string // the workloads that a reboot would stop for good; see api.Services.Losses
	Leftovers api.Leftovers
	// Interfaces is from the latest report. It shows where an address has gone that another node has lost.
	Interfaces []api.NetworkInterface
	// Before is the report from when a rollout began to reboot or patch the node, and Now is the latest
	// report. Both are nil unless a rollout is working on the node.
	Before, Now *api.Services
}

// lossBlocker checks whether rebooting a node would stop workloads that nothing starts again, and whose
// loss no person has accepted. If not, it returns "". If so, it returns a description of the loss, and
// makes a recurring patch skip the node, or halts any other rollout. Even a forced rollout halts, because
// the operator who forced it was not shown those workloads.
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

// withoutGivenUp returns the names of workloads without those whose loss a person has accepted.
func withoutGivenUp(names []string, entry *api.RolloutNode) []string {
	return slices.DeleteFunc(slices.Clone(names), func(name string) bool { return slices.Contains(entry.GivenUp, name) })
}

// acceptAdvice returns text to append to a message. It gives the command with which an operator accepts
// the losses or unmet requirements in entry.Difference.
func (rr *rebootRollout) acceptAdvice(entry *api.RolloutNode) string {
	return fmt.Sprintf(`; to accept that, run "muster rollout resume %s --confirm %s"`, rr.rollout.ID, entry.DifferenceCode())
}

// reportSkippedNodes adds an item to the fleet status for each node that a recurring patch has skipped
// to protect its workloads, or because it did not pass its check.
func (p *plan) reportSkippedNodes(r *api.Rollout) {
	if !r.Recurring {
		return
	}
	for _, entry := range r.Nodes {
		if entry.Step == api.RebootSkipped && len(entry.Difference) > 0 && p.findNode(entry.ID) != nil {
			p.reportAdvice(subject{node: entry.ID}, api.AttentionSecurityUpdates, remedy{"patch it yourself", "machine patch " + entry.ID},
				nodeSkippedByPatch, entry.Reason)
		}
	}
}

// retry gives a failed node another attempt, because its rollout was resumed. If the node failed only
// because some services did not come back, those are checked again without another reboot. If it has an order
// that has begun, it goes on with that. n may be nil.
func (rr *rebootRollout) retry(entry *api.RolloutNode, n *node) {
	hasLostServices := len(entry.Difference) > 0 && len(entry.Check.Unmet) == 0
	if hasLostServices && n != nil && runsWantedImage(entry, &n.input.Boot) {
		rr.setStep(entry, api.RebootVerifying, "")
		return
	}
	step := rr.resumedStep(entry, n)
	if step == "" && entry.Order.Stage != api.OrderInstall { // an installation may be half done, so its node stays drained
		entry.Order.Stage = ""
	}
	rr.setStepWithOrder(entry, cmp.Or(step, api.RebootPending), "")
}

// A serviceVerdict is the result of comparing a node's services with those that ran before a rollout
// rebooted or patched the node.
type serviceVerdict struct {
	problem string   // empty if the services are as they were
	units   []string // the names of the services, ports and addresses that differ
	causes  []string // the units whose logs explain that
	// settled means that the differing services have had servicesGrace to come up, and none is still starting.
	settled   bool
	lastStart int64 // the latest start time among the services that must run; see api.RolloutNode.LastStart
	restarted bool  // all services run, but one has restarted since the node became healthy
}

// checkServices compares a node's services after a reboot or patch with those that ran before. While they
// differ, it requests a health probe, which makes the agent report its services again.
func (rr *rebootRollout) checkServices(entry *api.RolloutNode, n *node) (v serviceVerdict) {
	s := n.input.Boot.Services
	if s.Before == nil || s.Before.Unchecked != "" {
		return v
	}
	if !n.isReachable() || n.input.Seen == nil {
		return v // rebootProblem reports that the node is unreachable
	}
	readAt := n.probedAt(rr.input.CreatedAt)
	switch {
	case s.Now.BootID != n.input.Boot.ID, entry.HealthyAt.IsZero() && readAt.Before(entry.StepAt):
		// The latest report is from another boot, or older than the start of this verification.
		v.problem = "it has not reported its services"
	case s.Now.Unchecked != "":
		v.problem = "its services are unknown: " + s.Now.Unchecked
	default:
		v = compareServices(s.Before, s.Now, rr.lostAttachments(n), entry, rr.turnOf(entry).mayReboot)
		v.settled = v.settled && !readAt.Before(entry.StepAt.Add(servicesGrace)) && n.hasFreshProbe()
	}
	if v.problem != "" {
		rr.requestProbe(n)
	}
	return v
}

// compareServices compares two reports of a node's services, from before and after a reboot or patch. It
// ignores services that had already failed, whose loss a person has accepted, or that were expected to stop.
// It adds what the node has lost of its network.
func compareServices(before, now *api.Services, lost []attachment, entry *api.RolloutNode, rebooted bool) (v serviceVerdict) {
	var problems []string
	starting := false
	add := func(name, problem string) {
		v.units = append(v.units, name)
		cause := name
		if needed := now.Blocked[name]; needed != "" {
			cause = needed
			problem += " because " + needed + " has failed"
		}
		if !slices.Contains(v.causes, cause) {
			v.causes = append(v.causes, cause)
		}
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
		case old.Manual && rebooted: // nothing starts it at boot, and lossBlocker let the reboot proceed anyway
		case old.For != "" && !slices.Contains(now.Declared, old.For): // the placement that needed it has moved or stopped
			excused[old.Name] = true
		case runs:
			if current.StartedAt > newest.StartedAt {
				newest = current
			}
		case slices.Contains(now.Failed, old.Name), slices.Contains(now.Starting, old.Name): // reported below
		case isInstalled(now, old.Name), // only a service that is still installed must still run
			old.Manual && !isInstalled(before, old.Name): // but so must a transient one, which never had a unit file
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
	for _, a := range lost {
		if !excused[a.name] {
			v.units = append(v.units, a.name)
			problems = append(problems, a.problem)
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

// isInstalled reports whether the named service has a unit file. For an instance such as getty@tty1.service,
// the file of its template counts too.
func isInstalled(s *api.Services, name string) bool {
	template, _, isInstance := strings.Cut(name, "@")
	return slices.Contains(s.Installed, name) || isInstance && slices.Contains(s.Installed, template+"@.service")
}

// failForServices fails a node whose services still differ after they have had time to come up, if
// nothing else is wrong with the node. A person can then accept the difference. It reports whether
// it failed the node. The last argument names what was done to the node, such as "its reboot".
func (rr *rebootRollout) failForServices(entry *api.RolloutNode, n *node, v serviceVerdict, change string) bool {
	if len(v.units) == 0 || !v.settled && !rr.isOverdue(entry) {
		return false
	}
	// Check whether the node would still have a problem if a person accepted the loss of these services.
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
	entry.FailedUnits = v.causes[:min(len(v.causes), api.MaxLogExcerpts)]
	return true
}

// failsOnlyIn reports whether the agent's last attempt to apply the node's declaration had failures, and
// all the failed resources are among the named services.
func (b *Boot) failsOnlyIn(services []string) bool {
	isOther := func(ref resource.Ref) bool {
		return ref.Kind() != resource.KindService || !slices.Contains(services, ref.Key())
	}
	return len(b.FailedResources) > 0 && !slices.ContainsFunc(b.FailedResources, isOther)
}

// verifiedReason returns the api.RolloutNode.Reason for a node that a rollout has finished with. The text
// says why the node's services could not be checked, and is "" if they were.
func verifiedReason(n *node) string {
	switch before := n.input.Boot.Services.Before; {
	case before == nil:
		return "its services are unchecked: its agent had not reported them"
	case before.Unchecked != "":
		return "its services are unchecked: " + before.Unchecked
	}
	return ""
}
