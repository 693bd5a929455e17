package status

import (
	"fmt"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/condition"
)

// checkFirstBoot adds an item to the list of things that need attention if a node's installation or first
// boot has raised conditions that nobody has acknowledged.
func (f *fleetFacts) checkFirstBoot(l *itemList, s *server, v *api.MachineView) {
	open := slices.DeleteFunc(slices.Clone(f.Conditions[v.ServerUUID]), func(c api.Condition) bool {
		return c.Acknowledged != nil || c.Source != api.SourceInstall
	})
	if len(open) > 0 {
		l.addConditions(api.AttentionSetupFailed, s, v, open)
	}
}

// checkBMCAccount adds an item for a node that muster may be unable to power and fence with its own account.
func (f *fleetFacts) checkBMCAccount(l *itemList, s *server, v *api.MachineView) {
	account, isStuck := f.BMCAccounts[v.ServerUUID]
	if !isStuck {
		return
	}
	message := "muster's account in its BMC has failed: " + account.Error
	if account.State == api.BMCAccountAwaitingNode {
		message = "muster cannot power or fence it until its agent has set a new BMC password"
	}
	node, name := hardwareSubject(s, v)
	l.add(api.AttentionHardwareWarning, node, message, "machine power status "+name)
}

// checkUnresponsive adds an item for a node on which a disk, a pool, a file system or a program hangs.
func (f *fleetFacts) checkUnresponsive(l *itemList, s *server, v *api.MachineView) {
	facts := f.Nodes[v.NodeID]
	if len(facts.Unresponsive) == 0 || facts.Unreachable {
		return
	}
	const maxLength = 400
	names := condition.CleanText(strings.Join(facts.Unresponsive, ", "), maxLength)
	node, name := hardwareSubject(s, v)
	message := "its agent gets no answer from " + names + "; look in the kernel's log for the disk or mount that hangs, and repair or remove it"
	l.add(api.AttentionHardwareWarning, node, message, "machine ssh "+name)
}

// checkConditions adds one attention item that covers all unacknowledged conditions of a server's hardware.
func (f *fleetFacts) checkConditions(l *itemList, s *server, v *api.MachineView) {
	all := f.Conditions[v.ServerUUID]
	if len(all) == 0 {
		return
	}
	f.dropAcknowledgedWarnings(l, v.NodeID, all)
	open := slices.DeleteFunc(slices.Clone(all), func(c api.Condition) bool {
		// checkDisks reports a disk's present fault, with the command that repairs it, and checkFirstBoot
		// reports the conditions of the installation.
		isPresentDiskFault := c.Source == api.SourceDisk && !c.Held
		return c.Acknowledged != nil || isPresentDiskFault || c.Source == api.SourceInstall
	})
	if len(open) == 0 {
		return
	}
	kind := api.AttentionHardwareWarning
	// A fault is critical only on a node in the fleet, because no workloads run on other machines.
	if inFleet(v) && open[0].Severity == api.SeverityCritical {
		kind = api.AttentionHardwareCritical
	}
	l.addConditions(kind, s, v, open)
}

// addConditions adds one item that quotes the first of the open conditions, and counts the others.
func (l *itemList) addConditions(kind api.AttentionKind, s *server, v *api.MachineView, open []api.Condition) {
	about, name := hardwareSubject(s, v)
	worst := open[0]
	message := worst.Message
	if worst.Source == api.SourceDisk {
		// A disk's condition gets here only if the last check did not find the fault, which is likely to
		// return. The condition's usual remedy refers to the attention item that checkDisks adds for the
		// disk, but that item exists only while the fault is present.
		worst.Remedy = "look for a loose disk or cable, and acknowledge this after the repair"
	}
	if worst.Remedy != "" {
		message += "; " + worst.Remedy
	}
	if len(open) > 1 {
		message += " (and " + api.Count(len(open)-1, "more condition") + ")"
	}
	l.add(kind, about, message, "machine conditions "+name)
}

// hardwareSubject returns the subject of an attention item about a server's hardware, and the name by which
// to refer to the server in a suggested CLI command.
func hardwareSubject(s *server, v *api.MachineView) (_ subject, name string) {
	if !inFleet(v) {
		return newSubject("machine "+v.Name, api.RefMachine, v.ID), Argument(v, s.registration.Serial)
	}
	name = argumentOr(v, s.node.Hostname, s.node.ID)
	return newSubject("node "+name, api.RefNode, v.NodeID), name
}

// dropAcknowledgedWarnings removes the items for disks whose warning was acknowledged. A drive's error counters
// never go down, so nothing else would end such an item. The item for a failing or missing disk stays until
// the disk is replaced.
func (f *fleetFacts) dropAcknowledgedWarnings(l *itemList, nodeID string, all []api.Condition) {
	for _, d := range f.Nodes[nodeID].Disks {
		key := condition.DiskKey(d, f.Nodes[nodeID].Disks)
		if slices.ContainsFunc(all, func(c api.Condition) bool {
			return c.Source == api.SourceDisk && c.Key == key && c.Acknowledged != nil
		}) {
			*l = slices.DeleteFunc(*l, func(i api.AttentionItem) bool {
				return i.Kind == api.AttentionDiskWarning && i.Object.ID == d.ID
			})
		}
	}
}

// checkFaultyLimit adds an attention item if too many nodes have a critical condition. The planner keeps new
// placements off such nodes, but only off a limited number of them.
func (f *Fleet) checkFaultyLimit(l *itemList) {
	if n, limit := len(f.Budget.Faulty), f.Budget.FaultyLimit; n > limit {
		l.add(api.AttentionFaultyLimit, plannerSubject, fmt.Sprintf(
			"%d nodes have a critical condition, but the budget lets it avoid only %d; the others still get new placements",
			n, limit), "rollout budget show")
	}
}

// Conditions returns the conditions of the fleet's machines, by server UUID.
func (s *Snapshot) Conditions() map[string][]api.Condition { return s.facts.Conditions }
