package status

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/boot"
	"muster.internal/internal/domain/explain"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/domain/step"
	"muster.internal/internal/domain/work"
)

// A subject is the thing that an attention item is about.
type subject struct {
	text   string        // for people, such as "node web1"
	object api.ObjectRef // for programs
}

func newSubject(text string, kind api.RefKind, id string) subject {
	return subject{text, api.ObjectRef{Kind: kind, ID: id}}
}

var plannerSubject = newSubject("planner", api.RefPlanner, "")

func moduleSubject(name string) subject { return newSubject("module "+name, api.RefModule, name) }

// An itemList collects attention items, which are the problems that "muster status" shows.
type itemList []api.AttentionItem

func (l *itemList) addClockSkew(s subject, seconds int64, message, command string) {
	l.add(api.AttentionClockSkew, s, message, command)
	(*l)[len(*l)-1].ClockSkewSeconds = seconds
}

// add appends an item. command is the suggested next command, without the program's name.
func (l *itemList) add(kind api.AttentionKind, s subject, message, command string) {
	*l = append(*l, api.AttentionItem{
		Kind: kind, Severity: kind.Severity(),
		Subject: s.text, Object: s.object,
		Message: message, Command: "muster " + command,
	})
}

// checkServer returns the attention items of one server, most urgent first.
func (f *fleetFacts) checkServer(s *server, v *api.MachineView) []api.AttentionItem {
	var l itemList
	l.checkEnrollment(s, v, f.BurnIns[v.ServerUUID], f.Steps[v.ServerUUID])
	for _, b := range s.boots {
		if f.loops[b.MAC] {
			l.addBootLoop(b.MAC)
		}
		if b.Conflict.IsCurrent(f.AsOf) {
			l.add(api.AttentionConflict, newSubject("machine "+v.Name, api.RefBootRecord, b.MAC),
				describeBootConflict(b.Conflict), "boot explain "+b.MAC)
		}
	}
	if inFleet(v) {
		f.checkNode(&l, s, v)
		f.checkFirstBoot(&l, s, v)
		f.checkWaits(&l, &s.node, v)
		f.checkCanBoot(&l, s)
		f.checkBMCAccount(&l, s, v)
		f.checkUnresponsive(&l, s, v)
		l.checkNames(s, v)
	}
	f.checkConditions(&l, s, v)
	f.checkComparison(&l, s, v)
	f.findCauses(l)
	for i := range l {
		l[i].Machine = v.ID
	}
	slices.SortStableFunc(l, func(a, b api.AttentionItem) int {
		return slices.Index(api.AttentionKinds, a.Kind) - slices.Index(api.AttentionKinds, b.Kind)
	})
	return l
}

// checkCanBoot adds an item for a node that could not boot again because its boot records tell the
// booters not to answer it, or that may not boot from its disks. Problems with booters have items of their own.
func (f *fleetFacts) checkCanBoot(l *itemList, s *server) {
	n := &s.node
	local := f.Nodes[n.ID].LocalBoot
	o := f.forecast.Outlook(n, s.boots, local, api.ImageRef{})
	var message, command string
	switch {
	case o.Obstacle == boot.RecordNotServed:
		message, command = "cannot boot again: "+o.Reason, "boot explain "+cmp.Or(s.boot.MAC, n.ServerUUID)
	case valueOrZero(local).Problem != "":
		message, command = "may not boot without a booter: "+local.Problem, "machine show "+CommandArgument(n.Hostname, n.ID)
	default:
		return
	}
	l.add(api.AttentionCannotBoot, newSubject("node "+CommandArgument(n.Hostname, n.ID), api.RefNode, n.ID), message, command)
}

// inFleet reports whether the server has a node that is neither decommissioned nor expunged.
func inFleet(v *api.MachineView) bool {
	return v.NodeID != "" && v.NodeState != api.NodeDecommissioned && v.NodePolicy != api.PolicyExpunged
}

func (l *itemList) addBootLoop(mac string) {
	l.add(api.AttentionBootLoop, newSubject("machine "+mac, api.RefBootRecord, mac), "stuck in a boot loop", "boot explain "+mac)
}

// addApproval adds an item for a machine that can be approved now. e says which kind of approval it needs. The
// last parameter is the text that follows "machine approve" in the suggested command.
func (l *itemList) addApproval(e api.Event, machine subject, message, argument string) {
	l.add(api.AttentionAwaitingApproval, machine, message, "machine approve "+argument)
	(*l)[len(*l)-1].Approval = e
}

// checkEnrollment adds an item for a machine that needs an operator before it can join the fleet. burnIn is the
// state of its burn-in, or empty. run is the latest run of an operator's step on it, or nil.
func (l *itemList) checkEnrollment(s *server, v *api.MachineView, burnIn api.BurnInState, run *api.StepRun) {
	machine := newSubject("machine "+v.Name, api.RefMachine, v.ID)
	m, r := &s.identity, &s.registration
	ref := Argument(v, r.Serial)
	switch {
	case m.State == api.MachineConflict:
		l.add(api.AttentionConflict, machine, "identity conflict: "+cmp.Or(m.Reason, m.Case), "machine show "+m.ID)
	case r.State == api.Pending:
		l.addApproval(lifecycle.Approve, machine, "awaiting approval with the code on its screen", "--code CODE")
	case r.State != api.AwaitingSetup: // the remaining cases are about a machine that awaits setup
	case run != nil && run.State.IsOpen() && run.Overdue:
		l.add(api.AttentionJobSlow, machine, step.Describe(*run), "machine logs "+ref)
	case run != nil && run.State != api.RunSucceeded:
		l.add(api.AttentionAwaitingApproval, machine, "awaiting setup; "+step.Describe(*run), "machine logs "+ref)
	case r.SurveyError != "":
		l.add(api.AttentionSetupFailed, machine, "disk survey failed: "+r.SurveyError, "boot explain "+ref)
	case r.LastSetupError != "":
		l.add(api.AttentionSetupFailed, machine, "setup failed: "+r.LastSetupError, "machine logs --setup "+ref)
	case r.DisconnectReason != "":
		l.add(api.AttentionAwaitingApproval, machine, "awaiting setup, but disconnected: "+r.DisconnectReason, "machine explain "+ref)
	case burnIn != "" && burnIn != api.BurnInPassed:
		l.add(api.AttentionAwaitingApproval, machine, "awaiting setup; burn-in: "+string(burnIn), "machine burn-in show "+ref)
		(*l)[len(*l)-1].BurnIn = burnIn
	case r.SurveyedAt == nil:
		l.add(api.AttentionAwaitingApproval, machine, "awaiting setup, but it has yet to report its disks", "boot explain "+ref)
	default:
		l.addApproval(lifecycle.ApproveSetup, machine, "awaiting approval of its setup", ref)
	}
}

// checkNames adds items for a new hostname or serial number that a node has reported and an admin has yet to
// accept, and for any other anomaly in its identity.
func (l *itemList) checkNames(s *server, v *api.MachineView) {
	n, m := &s.node, &s.identity
	name := argumentOr(v, n.Hostname, n.ID)
	node := newSubject("node "+name, api.RefNode, n.ID)
	if pending := s.registration.Pending(api.SourceHostname); pending != "" {
		l.add(api.AttentionNameReported, node,
			"reports the hostname "+pending+", which selects nothing yet; accept it, or rename the node to its current name",
			"machine set "+n.ID+" --name "+CommandArgument(pending, "NAME"))
	}
	if pending := s.registration.Pending(api.SourceSerial); pending != "" && m.Case == string(inventory.KeyMoved) {
		l.add(api.AttentionNameReported, node,
			fmt.Sprintf("reports the serial number %.64q, which selects nothing yet; "+
				"accept it, or discard it with muster machine forget --conflict", pending),
			"machine identity accept "+m.ID)
	} else if m.Case != "" {
		l.add(api.AttentionConflict, node, "identity anomaly: "+cmp.Or(m.Reason, m.Case), "machine show "+m.ID)
	}
}

// CommandArgument returns the argument that names something in a suggested command. It returns the given name
// if that is safe to paste into a shell and cannot be mistaken for a flag or for another object's ID, and
// otherwise the given ID. The check is needed because a machine may have chosen the name. If you have an
// api.MachineView, use Argument instead.
func CommandArgument(name, id string) string {
	const safe = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789-._"
	if _, err := api.ParseUUID(name); err == nil {
		return id
	}
	if name == "" || name[0] == '-' || strings.Trim(name, safe) != "" {
		return id
	}
	return name
}

// isInFirstReboot reports whether a server's agent has never connected, but its setup ended so recently that
// the server is probably still restarting.
func (s *server) isInFirstReboot(now time.Time) bool {
	return s.hasNeverConnected() && s.registration.SetupAttempt > 0 && now.Sub(s.node.CreatedAt) < explain.RestartTimeout
}

// checkNode adds the items for a node in the fleet: its connection or its agent's reports, its disks, its trust
// quorum, and failed deliveries.
func (f *fleetFacts) checkNode(l *itemList, s *server, v *api.MachineView) {
	n := &s.node
	name, connected := argumentOr(v, n.Hostname, n.ID), v.Connected
	node, explainNode := newSubject("node "+name, api.RefNode, n.ID), "machine explain "+name
	switch {
	case connected:
		f.checkReports(l, n, node, name)
	case n.Held != "":
		l.add(api.AttentionNodeDisconnected, node, "receives no updates because its registration is "+string(n.Held),
			"machine explain "+n.ServerUUID)
	case s.isInFirstReboot(f.AsOf) && v.Power != api.PowerOff: // it is expected to connect soon
	default:
		f.checkDisconnected(l, s, v, node, explainNode)
	}
	if n.Pause != nil {
		l.add(api.AttentionConfigPaused, node, explain.ConfigPause(*n.Pause), "machine config resume "+name)
	}
	f.checkReboots(l, v, node, name)
	facts := f.Nodes[n.ID]
	f.checkDisks(l, n, node, name, connected)
	for _, key := range n.LostLabels {
		message := "a restore lost a change to its label " + key + ", " +
			"which counts for no operator's selector until it is set or removed again"
		l.add(api.AttentionLabelsLost, node, message, "machine label "+name+" "+key+"=VALUE")
	}
	if facts.QuorumConflict != "" {
		l.add(api.AttentionConflict, node, "quorum conflict: "+facts.QuorumConflict, "machine logs "+name)
	} else if facts.QuorumObstacle != "" && connected {
		l.add(api.AttentionQuorumWaiting, node, facts.QuorumObstacle+work.NodeExit(n, name).Suffix(), "disk encryption status")
	}
	if d := facts.DeliveryFailure; d != nil {
		l.add(api.AttentionDeliveryFailed, node, "cannot deliver its declaration: "+d.Error, explainNode)
	}
}

// slowJob is the age at which an agent's job gets an attention item.
const slowJob = time.Minute

// checkReports adds items for the problems that the agent of a connected node has reported. The argument name
// identifies the node in suggested commands.
func (f *fleetFacts) checkReports(l *itemList, n *api.Node, node subject, name string) {
	status := f.Health.Nodes[n.ID]
	switch {
	case status.Reverted != "":
		l.add(api.AttentionApplyFailed, node, status.Reverted, resource.RetryCommand(name))
	case status.Unreleased != "":
		message := fmt.Sprintf("its agent cannot confirm that %s is removed or stopped; repair the cause, which "+
			"muster machine config report shows, or give it up", status.Unreleased)
		l.add(api.AttentionApplyFailed, node, message, resource.GiveUpCommand(name, status.Unreleased))
	case status.Outcome == resource.OutcomeKept && n.Pause != nil: // that is the purpose of the pause
	case status.Outcome != "" && status.Outcome != resource.OutcomeOK && status.Outcome != resource.OutcomeChanged:
		message := "last apply: " + string(status.Outcome)
		if status.Cause != "" {
			message += " (" + string(status.Cause) + ")"
		}
		l.add(api.AttentionApplyFailed, node, message, "machine config report "+name)
		(*l)[len(*l)-1].CausedBy = f.findFailedPlacement(n.ID)
	}
	for _, job := range status.Jobs {
		if f.AsOf.Sub(job.Since) >= slowJob {
			l.add(api.AttentionJobSlow, node, fmt.Sprintf("%s: %s", job.Ref, job.Text), "machine config report "+name)
		}
	}
	if status.RecurringDrift != "" {
		message := fmt.Sprintf("something outside muster keeps changing %s; find and stop it, and then apply again", status.RecurringDrift)
		l.add(api.AttentionRecurringDrift, node, message, resource.RetryCommand(name))
	}
	if status.Withheld != "" && n.Pause == nil { // a paused node gets the version without that access afterward
		message := fmt.Sprintf("its declaration gives %s access that a later change revoked, so the agent withholds it; "+
			"declare a new version, with or without that access", status.Withheld)
		l.add(api.AttentionAccessWithheld, node, message, "machine config report "+name)
	}
	if n.Link != nil && n.Link.Shared.Error != "" {
		l.add(api.AttentionApplyFailed, node, n.Link.Shared.Error, "machine show "+name)
	}
	if b := status.AgentRollback; b != nil {
		l.add(api.AttentionAgentRolledBack, node, b.String(), "machine show "+name)
	}
	if problem := n.Link.ClockProblem(); problem != "" {
		l.addClockSkew(node, n.Link.ClockSkewSeconds, problem, "machine show "+name)
	}
	// A drain does not stop the workloads that are declared directly on the node, not by a module, so they are
	// checked even on a drained node.
	for _, reason := range f.Nodes[n.ID].OwnProblems {
		l.add(api.AttentionPlacementUnhealthy, node, "its own declaration is unhealthy: "+reason, "machine logs "+name)
	}
	if n.State == api.NodeQuiesced {
		return
	}
	placements := f.placements[n.ID]
	for i := range placements {
		p := &placements[i]
		if h := f.Health.Placements[p.ID]; h.Health == api.Unhealthy {
			l.add(api.AttentionPlacementUnhealthy, newSubject("module "+p.Module, api.RefPlacement, p.ID),
				fmt.Sprintf("unhealthy on %s: %s", name, cmp.Or(h.Reason, "no response")), "module explain "+cmp.Or(p.Name, p.ID))
		}
	}
}

const diskMissing = "missing"

// diskStatus returns the key of api.FleetStatus.Disks for a disk, or "" if it is decommissioned.
func diskStatus(d api.NodeDisk) string {
	switch {
	case d.State == api.DiskDecommissioned:
		return ""
	case d.Policy == api.DiskPolicyInService && d.MissingSince != nil:
		return diskMissing
	}
	return string(d.Policy)
}

func (f *Fleet) booterStatus(b *api.BooterStatus) string { return OfBooter(b, f.AsOf, f.BooterSilence) }

// OfBooter returns a booter's status: "stopped", "silent", BooterOffline or BooterRunning. A booter is silent if
// it has not reported for longer than silence.
func OfBooter(b *api.BooterStatus, now time.Time, silence time.Duration) string {
	switch {
	case b.Stopped:
		return "stopped"
	case now.Sub(valueOrZero(b.LastSeen)) > silence:
		return "silent"
	case b.Offline:
		return BooterOffline
	}
	return BooterRunning
}

// The results of OfBooter for a booter that is reporting.
const (
	BooterRunning = "running"
	BooterOffline = "offline" // it has no working interface or address
)

// rolloutAttention gives the kind of attention item for each state in which a rollout needs an operator.
var rolloutAttention = map[api.RolloutState]api.AttentionKind{
	api.RolloutHalted:  api.AttentionRolloutHalted,
	api.RolloutStalled: api.AttentionRolloutStalled,
	api.RolloutPaused:  api.AttentionRolloutPaused,
}

// checkFleet returns the attention items that belong to no server.
func (f *Fleet) checkFleet() []api.AttentionItem {
	var l itemList
	f.checkBooters(&l)
	f.checkBootLimits(&l)
	f.checkModules(&l)
	for _, r := range f.Rollouts {
		if kind := rolloutAttention[r.State]; kind != "" {
			message := string(r.State) + ": " + r.Reason + work.RolloutExit(&r).Suffix()
			l.add(kind, newSubject(r.Title(), api.RefRollout, r.ID), message, "rollout status "+r.Ref())
		}
	}
	f.checkUnreached(&l)
	f.checkRollbacks(&l)
	f.checkWarnings(&l)

	controlPlane := newSubject("control plane", api.RefControlPlane, "")
	if f.Recovering {
		l.add(api.AttentionRecovery, controlPlane,
			"is in recovery mode because its database went back in time; it serves only operators and delivers nothing",
			"admin recovery show")
	}
	f.checkOwnDisk(&l, controlPlane)
	if f.HeldNodes > 0 {
		l.add(api.AttentionNodesHeld, controlPlane,
			"holds "+api.Count(f.HeldNodes, "node")+" whose declaration the database lost; a held node receives nothing",
			"admin recovery show")
	}
	if len(f.KeyExposedTo) > 0 {
		l.add(api.AttentionMasterKeyExposed, controlPlane,
			"its master key is known to "+strings.Join(f.KeyExposedTo, ", ")+", which it no longer trusts",
			"admin master-key rotate")
	}
	for _, name := range slices.Sorted(maps.Keys(f.ExposedSecrets)) {
		e, command := f.ExposedSecrets[name], "secret set "+name
		if e.Changed {
			command = "rollout ls"
		}
		l.add(api.AttentionSecretExposed, newSubject("secret "+name, api.RefSecret, name), e.String(), command)
	}
	f.checkLag(&l, controlPlane)
	f.checkClock(&l, controlPlane)
	f.checkMissedPatch(&l)
	if f.ClockStep != 0 {
		l.add(api.AttentionClockStepped, controlPlane, "its system clock was set and is now "+api.DescribeClockSkew(f.ClockStep)+
			" the time that musterd keeps; correct the system clock, or restart musterd if it is right", "status")
	}

	f.checkQuorums(&l)
	for _, e := range f.FailedErasures {
		disk := newSubject("disk "+cmp.Or(e.Disk.Name(), e.ID), api.RefErasure, e.ID)
		l.add(api.AttentionErasureFailed, disk, e.DescribeFailure(), "disk erasure show "+e.ID)
	}
	f.checkHandOvers(&l)
	f.checkLeftBehind(&l)
	f.checkLostGuests(&l)
	f.checkStoppedGuests(&l)
	f.checkPlan(&l)
	f.checkFaultyLimit(&l)
	f.checkWebhooks(&l)
	f.checkRevocations(&l)
	return l
}

// checkQuorums adds items for trust quorums that leave disks locked, cannot lose another member, or are waiting
// to change their membership.
func (f *Fleet) checkQuorums(l *itemList) {
	if f.Recovering {
		return // recovery mode refuses the members' reports, so their state is unknown
	}
	for i := range f.Quorums {
		q := &f.Quorums[i]
		about := newSubject("quorum "+q.Name, api.RefQuorum, q.Name)
		command := "disk encryption status " + CommandArgument(q.Name, "")
		if n := q.LockedDisks(); n > 0 {
			l.add(api.AttentionDisksLocked, about, api.Count(n, "disk")+" cannot be opened, because too few members answer", command)
		}
		if q.HasMargin() && q.Margin <= 0 {
			l.add(api.AttentionQuorumAtRisk, about,
				fmt.Sprintf("margin %d: %d of %d members are available, and it takes %d to unlock disks",
					q.Margin, q.Threshold+q.Margin, q.Size, q.Threshold), command)
		} else if q.Changing && q.Pending == nil && q.Next != "" {
			l.add(api.AttentionQuorumWaiting, about, q.Next, command)
		}
	}
}

// checkRevocations adds an item for each credential at a provider whose revocation is failing or overdue.
func (f *Fleet) checkRevocations(l *itemList) {
	for _, r := range f.Revocations {
		reason := cmp.Or(r.Error, "the provider has not responded") + work.ProviderExit(r.Provider).Suffix()
		switch {
		case f.Recovering:
			reason = "revocations are paused in recovery mode"
		case r.Attempts == 0 && f.AsOf.Sub(r.ChangedAt) < api.RevocationGrace:
			continue
		}
		l.add(api.AttentionRevocationOverdue, newSubject("node "+r.NodeTitle, api.RefNode, r.NodeID),
			"its credential at provider "+r.Provider+" may still work: "+reason, "machine credential ls "+r.NodeID)
	}
}

// checkWebhooks adds items for webhooks, and for modules' on_expunge hooks, whose deliveries fail.
func (f *Fleet) checkWebhooks(l *itemList) {
	for _, w := range f.Webhooks {
		webhook := newSubject("webhook "+w.Name, api.RefWebhook, w.Name)
		switch {
		case w.Failing():
			l.add(api.AttentionWebhookFailing, webhook, fmt.Sprintf("failed %d times in a row: %s", w.Failures, w.Error),
				"webhook deliveries "+w.Name)
		case w.Failed > 0:
			l.add(api.AttentionWebhookFailing, webhook, api.Count(w.Failed, "event")+" could not be delivered",
				"webhook deliveries "+w.Name+" --state failed")
		}
	}
	for _, w := range f.HookReceivers {
		module, hook := moduleSubject(w.Name), "its hook to "+w.Receiver
		switch {
		case w.Failing() && w.Pending > 0:
			// Pending calls are required, because without them no success could ever reset the count of
			// failures, and the item would stay forever.
			l.add(api.AttentionWebhookFailing, module,
				fmt.Sprintf("%s failed %d times in a row: %s", hook, w.Failures, w.Error), "module hooks")
		case w.Failed > 0:
			l.add(api.AttentionWebhookFailing, module, api.Count(w.Failed, "call")+" of "+hook+" could not be delivered",
				"module hooks --state given_up")
		}
	}
}

// checkBooters adds items for whatever keeps machines from booting: booters that are down or report errors,
// networks without a booter, and a missing enrollment image.
func (f *Fleet) checkBooters(l *itemList) {
	for i := range f.Booters {
		b := &f.Booters[i]
		booter := newSubject("booter "+b.Booter, api.RefBooter, b.Booter)
		if state := f.booterStatus(b); state != BooterRunning {
			text := state + "; machines that depend on it cannot boot"
			if state == BooterOffline && len(b.Errors) > 0 {
				text = state + ": " + b.Errors[0]
			}
			// Recovery mode refuses the booters' reports, so all of them would seem silent.
			if !f.Recovering {
				l.add(api.AttentionBooterDown, booter, text, "boot booter ls")
			}
			continue
		}
		if problem := b.ClockProblem(); problem != "" {
			l.addClockSkew(booter, b.ClockSkewSeconds, problem, "boot booter ls")
		}
		for _, e := range b.Errors {
			l.add(api.AttentionBooterError, booter, e, "boot booter ls")
		}
		for _, other := range b.ConflictingServers() {
			l.add(api.AttentionBooterError, booter, "another DHCP server, "+other.Address+", answers on its network", "boot booter ls")
		}
	}
	for _, name := range f.UnservedNetworks {
		command := "boot booter set BOOTER --network " + name
		if len(f.Booters) == 0 {
			command = "boot booter token --network " + name
		}
		l.add(api.AttentionBooterError, newSubject("network "+name, api.RefBootPolicy, ""),
			"no booter was given it, so its machines cannot boot", command)
	}
	if len(f.Booters) > 0 && f.Policy.EnrollmentImage == nil {
		l.add(api.AttentionNoEnrollmentImage, newSubject("boot policy", api.RefBootPolicy, ""),
			"no enrollment image is set, so new machines cannot boot", "boot policy set --enrollment-image IMAGE")
	}
}

// subjectOf returns the subject of the item for a line of the plan's report: the line's placement,
// else its module, else its node, else the planner. If the suggested command acts on the node, the
// subject's object is the node.
func (f *Fleet) subjectOf(line api.PlanLine) subject {
	s := plannerSubject
	switch {
	case line.Placement != "":
		s = newSubject("module "+line.Module, api.RefPlacement, line.Placement)
	case line.Module != "":
		s = moduleSubject(line.Module)
	case line.Node != "":
		s = newSubject("node "+f.nodeTitle(line.Node), api.RefNode, line.Node)
	}
	needsFence := line.Attention == api.AttentionFenceWaiting && line.Reason != api.PlanAwaitsAcceptance
	if needsFence || line.Attention == api.AttentionApplyFailed {
		s.object = api.ObjectRef{Kind: api.RefNode, ID: line.Node}
	}
	return s
}

// checkPlan adds items for stopped planning, and for the waits and refusals of the last plan that need an operator.
func (f *Fleet) checkPlan(l *itemList) {
	if f.Stopped != "" {
		l.add(api.AttentionPlanningStopped, plannerSubject, "stopped by "+f.Stopped, "admin blueprint enable")
	}
	for _, line := range slices.Concat(f.Waits, f.Notes) {
		// An overdue placement that is unhealthy already has an item for its health.
		hasOtherItem := line.Attention == api.AttentionPlacementOverdue && f.Health.Placements[line.Placement].Health == api.Unhealthy
		if line.Attention != "" && !hasOtherItem {
			l.add(line.Attention, f.subjectOf(line), line.Need, strings.TrimPrefix(line.Command, "muster "))
		}
	}
	for _, line := range f.Refused {
		isStillHalted := func(r api.Rollout) bool { return r.ID == line.Rollout && r.State == api.RolloutHalted }
		if line.Reason == api.PlanRolloutHalted && slices.ContainsFunc(f.Rollouts, isStillHalted) {
			continue // the rollout has its own item
		}
		if line.Guest != "" {
			f.addStuckGuest(l, line)
			continue
		}
		s := plannerSubject
		if line.Module != "" {
			s = moduleSubject(line.Module)
		}
		l.add(api.AttentionPlanRefused, s, f.describeRefusal(line), "rollout plan")
	}
}
