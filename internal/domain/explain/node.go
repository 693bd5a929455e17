package explain

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
)

// A TimeFormat formats a time relative to now, such as "5m ago". The CLI and the console each have their own.
type TimeFormat func(*time.Time) string

// NodeWarnings returns the warnings that the CLI and the console both show with the details of a node.
func NodeWarnings(d api.NodeDetail) []string {
	all := []string{d.ImageProblem()}
	if d.LocalBoot != nil && d.LocalBoot.Problem != "" {
		all = append(all, "booting from disk: "+d.LocalBoot.Problem)
	}
	if d.AgentRollback != nil {
		all = append(all, d.AgentRollback.String())
	}
	if d.Pause != nil {
		all = append(all, ConfigPause(*d.Pause))
	}
	all = append(all, BudgetOverride(d.Node))
	return slices.DeleteFunc(all, func(warning string) bool { return warning == "" })
}

// ConfigPause says until when, by whom and why a node's configuration is paused.
func ConfigPause(p api.ConfigPause) string {
	text := fmt.Sprintf("its configuration is paused until %s UTC by %s: %s", p.Until.UTC().Format(time.DateTime), p.By, p.Reason)
	if !p.Confirmed {
		text += "; its agent has not confirmed that yet, and may still correct drift"
	}
	return text
}

// PauseEffects says what a pause of a node's configuration does.
const PauseEffects = "The agent leaves changes made by hand as they are, restarts nothing, and rollouts skip the node. " +
	"Revocations, drains and expunges still take effect."

// BudgetOverride returns the warning that a node's drain or removal was forced, or "" if it was not.
func BudgetOverride(n api.Node) string {
	if n.ForceReason == "" || n.State == api.NodeDecommissioned {
		return ""
	}
	return "the node ignores the disruption budget until its policy changes: " + n.ForceReason
}

// UnstoppableWork describes the reboot or patch that goes on even if the node's drain is ended.
func UnstoppableWork(d api.NodeDetail) (texts []string) {
	for _, c := range d.Commands {
		if c.Unstoppable {
			texts = append(texts, c.DescribeUnstoppable(d.Name()))
		}
	}
	return texts
}

// PendingCommand describes a command that a node has yet to carry out, or its turn in a rollout.
func PendingCommand(c api.NodeCommand, relative TimeFormat) string {
	requested := fmt.Sprintf("requested %s by %s", relative(&c.RequestedAt), c.RequestedBy)
	if c.Turn != nil {
		return c.Turn.Describe() + ", " + requested
	}
	delivery := "not delivered yet"
	switch {
	case c.Unstoppable:
		delivery = "begun " + relative(c.DeliveredAt) + ", and cannot be canceled"
	case c.Kind.NeedsDrain() && c.DeliveredAt == nil:
		delivery = "not begun yet"
	case c.Kind == api.CommandPatch:
		delivery = "in progress"
	case c.DeliveredAt != nil:
		delivery = "delivered " + relative(c.DeliveredAt)
	}
	if c.WaitsFor != "" {
		delivery += "; it waits for " + c.WaitsFor
	}
	if c.Error != "" {
		delivery += "; " + c.Error
	}
	return fmt.Sprintf("pending command, %s: %s (%s)", requested, c.Kind.Describe(), delivery)
}

// Tombstone says who expunged a machine, when and why.
func Tombstone(x api.Expunged, relative TimeFormat) string {
	text := fmt.Sprintf("expunged %s by %s", relative(&x.At), x.By)
	if x.Reason != "" {
		text += ": " + x.Reason
	}
	return text
}

// BooterConfirmations counts the booters that have confirmed learning of an expunge, and names those that have not. It
// returns "" if there are no booters.
func BooterConfirmations(booters []api.BooterConfirmation, relative TimeFormat) string {
	if len(booters) == 0 {
		return ""
	}
	var late []string
	for _, b := range booters {
		if !b.Confirmed {
			late = append(late, fmt.Sprintf("%s has not confirmed, last seen %s", b.Booter, relative(b.LastSeen)))
		}
	}
	confirmed := fmt.Sprintf("confirmed by %d of %s", len(booters)-len(late), api.Count(len(booters), "booter"))
	return strings.Join(slices.Insert(late, 0, confirmed), "; ")
}
