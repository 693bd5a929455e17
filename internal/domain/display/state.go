package display

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
)

// A Severity says how good or bad a state is, and so selects the color in which the state is shown.
// Its values are also the console's CSS classes.
type Severity string

// The severities.
const (
	Neutral Severity = "neutral"
	Good    Severity = "good"
	Busy    Severity = "busy" // in progress, without need for a person
	Warning Severity = "warning"
	Danger  Severity = "danger"
)

// severities gives each state one color everywhere.
var severities = func() map[string]Severity {
	all := map[string]Severity{}
	for severity, states := range map[Severity]string{
		Good: `on succeeded in_service approved enrolled healthy running connected ok complete completed done booted
		active open live staged delivered erased converged placed verified unlocked passed`,
		Busy: `initializing setting_up installing progressing underway quiesce graceful_remove draining rebooting
		verifying starting enrolling reserved moving preparing copying canceling handing_over recovering cleaning_up
		joining catching-up`,
		Warning: `warning pending awaiting_setup waiting paused stalled no_provision rescue degraded rolled_back reverted
		drifted expired partial deferred locked incomplete`,
		Danger: `conflict setup_failed failed failing unhealthy flapping halted disconnected silent offline
		refused stuck loop elsewhere missing expunged error lost given_up critical`,
	} {
		for state := range strings.FieldsSeq(states) {
			all[state] = severity
		}
	}
	return all
}()

// SeverityOf returns the severity of a lifecycle state, verdict or outcome. A state that needs no
// emphasis is Neutral.
func SeverityOf[S ~string](state S) Severity { return cmp.Or(severities[string(state)], Neutral) }

// A Label is a state in a word or a few, in lower case, with its severity.
type Label struct {
	Text     string
	Severity Severity
}

// State returns the label of a state that is shown by its name in the API.
func State[S ~string](state S) Label { return Label{string(state), SeverityOf(state)} }

// machineSeverities gives each status of a machine its color. Only a node that works is green.
var machineSeverities = map[api.MachineStatus]Severity{
	api.StatusInService:        Good,
	api.StatusSettingUp:        Busy,
	api.StatusDraining:         Busy,
	api.StatusAwaitingApproval: Warning,
	api.StatusCordoned:         Warning,
	api.StatusFailed:           Danger,
	api.StatusDisconnected:     Danger,
}

// MachineStatus returns the label of a machine's status.
func MachineStatus(status api.MachineStatus) Label {
	return Label{string(status), cmp.Or(machineSeverities[status], Neutral)}
}

// StatusShows reports whether a machine's status already conveys an attention item of this kind, so that
// the item need not be shown beside the status.
func StatusShows(v api.MachineView, kind api.AttentionKind) bool {
	switch kind {
	case api.AttentionAwaitingApproval, api.AttentionNodeDisconnected:
		return true
	case api.AttentionSetupFailed, api.AttentionConflict:
		return v.Status == api.StatusFailed
	}
	return false
}

// Install returns the label of a setup's outcome. For a setup, "running" means unfinished, so it is Busy
// instead of Good.
func Install(o api.InstallOutcome) Label { return busyIf(o, api.InstallRunning) }

// Step returns the label of a step of an expunge or erasure. A waiting step needs no person's help, so it
// is Busy instead of Warning.
func Step(s api.StepState) Label { return busyIf(s, api.StepWaiting) }

// busyIf returns the label of a state, like State. If the state equals the argument inProgress, the label's
// severity is Busy.
func busyIf[S ~string](state, inProgress S) Label {
	if state == inProgress {
		return Label{string(state), Busy}
	}
	return State(state)
}

// LogPriority returns Danger for a log line of the priority "err" or worse, Warning for "warning", and
// otherwise "".
func LogPriority(priority string) Severity {
	switch priority {
	case "emerg", "alert", "crit", "err":
		return Danger
	case "warning":
		return Warning
	}
	return ""
}

// Import returns the label for one line of an imported list of machines: new, changed, unchanged or rejected.
func Import(o api.ImportOutcome) Label {
	return map[api.ImportOutcome]Label{
		api.ImportAdds: {"new", Good}, api.ImportChanges: {"changed", Warning},
		api.ImportSame: {"unchanged", Neutral}, api.ImportRefused: {"rejected", Danger},
	}[o]
}

// ImportSummary returns text such as "2 new, 1 changed, 0 unchanged".
func ImportSummary(m api.ImportedMachines) string {
	count := map[api.ImportOutcome]int{}
	for _, l := range m.Lines {
		count[l.Outcome]++
	}
	return fmt.Sprintf("%d new, %d changed, %d unchanged", count[api.ImportAdds], count[api.ImportChanges], count[api.ImportSame])
}

// ImportedLines returns a copy of the given lines, sorted so that the lines that need attention come first.
func ImportedLines(all []api.ImportedLine) []api.ImportedLine {
	return sortedByStage(all, func(l api.ImportedLine) api.ImportOutcome { return l.Outcome },
		api.ImportRefused, api.ImportChanges, api.ImportAdds, api.ImportSame)
}

// sortedByStage returns a stably sorted copy of items. The function stage returns an item's sort key, and the
// remaining arguments list the keys from first to last.
func sortedByStage[T any, S comparable](items []T, stage func(T) S, order ...S) []T {
	return slices.SortedStableFunc(slices.Values(items), func(a, b T) int {
		return slices.Index(order, stage(a)) - slices.Index(order, stage(b))
	})
}

// DiskFault returns "missing", "failing" or "warning", or else the zero label.
func DiskFault(d api.NodeDisk) Label {
	switch {
	case d.MissingSince != nil:
		return State("missing")
	case d.Health.Faulty():
		return State(d.Health.Condition)
	}
	return Label{}
}

// WhyUnusable returns the reason why a disk counts as missing although it is attached, or "". Such a disk
// is stored as missing with a health warning, while a disk that is really detached has no warning.
func WhyUnusable(d api.NodeDisk) string {
	if d.MissingSince != nil && d.Health.Condition == api.DiskWarning {
		return d.Health.Reason
	}
	return ""
}

// Rollout returns the state of r, and whether it was forced.
func Rollout(r api.Rollout) Label {
	l := State(r.State)
	if r.Forced {
		l.Text += " (forced)"
	}
	return l
}

// RolloutProgress returns text such as "1/3 updated, 1 started but not verified".
func RolloutProgress(r api.Rollout) string {
	text := fmt.Sprintf("%d/%d updated", r.Verified, r.Total)
	if r.Started > r.Verified {
		text += fmt.Sprintf(", %d started but not verified", r.Started-r.Verified)
	}
	return text
}

// RolloutDeferred counts the nodes that r has skipped for now. It returns "" if there are none.
func RolloutDeferred(r api.Rollout) string {
	if len(r.Deferred) == 0 {
		return ""
	}
	return api.Count(len(r.Deferred), "node") + ", disconnected, drained, paused or faulty"
}

// RolloutPlacements returns a copy of the given placements, sorted so that those that need attention come first.
func RolloutPlacements(all []api.RolloutPlacement) []api.RolloutPlacement {
	byNode := slices.SortedFunc(slices.Values(all), func(a, b api.RolloutPlacement) int { // web2 before web10
		return cmp.Or(len(a.Node)-len(b.Node), strings.Compare(a.Node, b.Node), len(a.Name)-len(b.Name), strings.Compare(a.Name, b.Name))
	})
	return sortedByStage(byNode, func(p api.RolloutPlacement) api.PlacementProgress { return p.Progress },
		api.ProgressUnhealthy, api.ProgressStarting, api.ProgressVerifying, api.ProgressDeferred,
		api.ProgressStopped, api.ProgressPending, api.ProgressVerified)
}

// RebootNodes returns a copy of the given nodes, sorted so that those that need attention come first. A node
// that the rollout has skipped for now gets the step "deferred".
func RebootNodes(all []api.RolloutNode) []api.RolloutNode {
	sorted := sortedByStage(all, func(n api.RolloutNode) api.RebootStep { return n.Step },
		api.RebootFailed, api.RebootVerifying, api.RebootRebooting, api.RebootInstalling, api.RebootDraining,
		api.RebootPreparing, api.RebootSkipped, api.RebootPending, api.RebootDone, api.RebootUnchanged)
	for i, n := range sorted {
		if n.Deferral != "" {
			sorted[i].Step = "deferred"
		}
	}
	return sorted
}

// Webhook returns "failing", "unused" or "ok".
func Webhook(w api.Webhook) Label {
	switch {
	case w.Failures > 0:
		return State("failing")
	case w.DeliveredAt == nil:
		return State("unused")
	}
	return State("ok")
}

// ModuleHealth returns the severity of a module's number of healthy placements.
func ModuleHealth(s api.ModuleStatus) Severity {
	switch {
	case s.Down, s.Healthy < s.Minimum, s.Healthy == 0 && s.Desired > 0:
		return Danger
	case s.Healthy < s.Desired:
		return Warning
	}
	return Good
}

const keyExpiryNotice = 14 * 24 * time.Hour

// KeyExpiry returns Danger if k has expired, Warning if it expires within keyExpiryNotice, and otherwise Neutral.
func KeyExpiry(k api.APIKey, now time.Time) Severity {
	switch {
	case k.ExpiresAt == nil:
	case !k.ExpiresAt.After(now):
		return Danger
	case k.ExpiresAt.Sub(now) < keyExpiryNotice:
		return Warning
	}
	return Neutral
}
