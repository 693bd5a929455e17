package explain

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/boot"
)

func describeBytesSent(s *api.ExplainedStep) string {
	if s.Size == 0 || s.Sent == 0 {
		return ""
	}
	return fmt.Sprintf(", after %d of %d bytes", s.Sent, s.Size)
}

func requestedItem(s *api.ExplainedStep) string {
	if s.Via == boot.DHCP.String() {
		return s.Stage
	}
	return s.Request
}

func imageOf(s *api.ExplainedStep) string {
	if s.Image == nil {
		return "unknown"
	}
	return s.Image.Name
}

// machineName returns the name to use for the machine in suggested commands.
func (e *Evidence) machineName() string {
	if api.ValidStamp(e.Machine.Serial) && !e.SerialIsShared {
		return e.Machine.Serial
	}
	return e.Machine.ServerUUID
}

func capitalize(s string) string {
	if s == "" || s[0] < 'a' || s[0] > 'z' || strings.Contains(s[:min(len(s), 17)], ":") {
		return s // do not capitalize a MAC address
	}
	return strings.ToUpper(s[:1]) + s[1:]
}

// Reverts says which changes an agent has reverted and why, or returns "".
func Reverts(all []resource.Revert) string {
	texts := make([]string, len(all))
	for i, r := range all {
		texts[i] = r.String()
	}
	const most = 10 // the node chooses how many there are
	if texts = slices.Compact(texts); len(texts) > most {
		texts = append(texts[:most], fmt.Sprintf("and %d more", len(texts)-most))
	}
	return strings.Join(texts, "; ")
}

// Reverted explains that the agent reverted a node's own declaration.
// reason is the agent's, and may be empty.
func Reverted(node, reason string) string {
	reason = cmp.Or(reason, "it failed or was not confirmed in time")
	return fmt.Sprintf("the declaration was reverted because %s; the previous one is in effect; to try again: muster %s",
		reason, resource.RetryCommand(node))
}

// Remedies returns the commands that end what a node's report waits for, each with its purpose.
func Remedies(node string, r resource.Report) (all []string) {
	if slices.ContainsFunc(r.Reverts, resource.Revert.IsStanding) || slices.ContainsFunc(r.Lines, resource.Line.IsUnenforced) {
		all = append(all, "to try again: muster "+resource.RetryCommand(node))
	}
	const most = 10 // the node chooses how many there are
	for _, l := range r.Lines {
		if l.CanGiveUp && len(all) < most {
			all = append(all, fmt.Sprintf("the agent cannot confirm that %s is removed or stopped (%s); if that cannot be repaired, give it up: muster %s",
				l.Ref, l.Reason, resource.GiveUpCommand(node, l.Ref)))
		}
	}
	return all
}

// GiveUpWarning says what giving up a resource means.
const GiveUpWarning = "it stays on the machine as it is, and counts as stopped or removed without evidence. " +
	"If it must not run twice, its replacement starts, and two copies can destroy its data: make sure that it does not run"
