package explain

import (
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
)

// ResetFates describes what a factory reset keeps and what it loses, with one line for each list that is not empty.
func ResetFates(p api.ResetPlan) (lines []string) {
	for _, part := range []struct {
		title   string
		phrases []string
	}{{"kept, and offered by its next setup", p.Offered}, {"also kept", p.Kept}, {"lost", p.Lost}} {
		if len(part.phrases) > 0 {
			lines = append(lines, part.title+": "+strings.Join(part.phrases, "; "))
		}
	}
	return lines
}

// hadNode reports whether a machine that awaits setup is being reinstalled.
func (s *machineExplainer) hadNode() bool { return s.State.NodeState == api.NodeDecommissioned }

// describeKept mentions the name and labels that the machine has kept from its former node, if any.
func (s *machineExplainer) describeKept() {
	if s.Evidence == nil || s.Evidence.Kept.IsZero() {
		return
	}
	kept := s.Evidence.Kept
	if len(kept.Labels) == 0 {
		s.addStatus("its next setup offers the name %s", kept.Hostname)
		return
	}
	s.addStatus("its next setup offers the name %s and the labels %s, which have no effect until that is approved",
		kept.Hostname, inventory.LabelText(kept.Labels))
}

// describeRestart explains how to get a machine that was reset to boot from the network, so that its next
// setup can be approved.
func (s *machineExplainer) describeRestart() {
	has := func(state api.BootState) bool {
		return slices.ContainsFunc(s.State.Boots, func(b lifecycle.Boot) bool { return b.State == state })
	}
	s.addWait("its setup can be approved once it has restarted and booted from the network: %s", s.Registration.DisconnectReason)
	if has(api.BootDecommissioned) && !has(api.Enrolling) {
		s.suggest("boot enable "+s.ID, "lets it boot from the network again")
	}
	switch {
	case s.Power.BMC == nil:
		s.addWait("unless its agent is restarting it, restart it yourself; muster has no BMC for it")
	case s.Power.Operation.IsPending():
		s.suggestVerb("power status", "shows how far its BMC has come")
	case s.Power.State == api.PowerOff:
		s.suggestVerb("power on", "starts it, so that it enrolls")
	default:
		s.suggestVerb("power cycle", "restarts it into enrollment, unless it is already booting")
	}
	s.suggestVerb("approve --rebuild --wait", "waits for it, and installs it, destroying the data on the planned disks")
	s.suggest("boot explain "+s.ID, "shows its boot progress")
}
