package display

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
)

// A Severity is the meaning of a color. Its values are also the console's CSS classes.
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
		active open live staged delivered erased converged placed verified`,
		Busy: `initializing setting_up installing progressing underway quiesce graceful_remove draining rebooting
		verifying starting enrolling reserved moving preparing copying canceling handing_over recovering cleaning_up`,
		Warning: `warning pending awaiting_setup waiting paused stalled no_provision rescue degraded rolled_back reverted
		drifted expired partial deferred`,
		Danger: `conflict survey_failed setup_failed failed failing unhealthy flapping halted disconnected silent offline
		refused stuck loop elsewhere missing expunged error lost given_up`,
	} {
		for state := range strings.FieldsSeq(states) {
			all[state] = severity
		}
	}
	return all
}()

// SeverityOf returns the severity of a lifecycle state, verdict or outcome. One that needs no
// emphasis is Neutral.
func SeverityOf[S ~string](state S) Severity { return cmp.Or(severities[string(state)], Neutral) }

// A Label is a state in a word or a few, in lower case, with its severity.
type Label struct {
	Text     string
	Severity Severity
}

// State returns the label of a state that is shown by its name in the API.
func State[S ~string](state S) Label { return Label{string(state), SeverityOf(state)} }

// DiskFault returns "missing" or "failing", or the zero label if d is neither.
func DiskFault(d api.NodeDisk) Label {
	switch {
	case d.MissingSince != nil:
		return State("missing")
	case d.Health.Failing():
		return State("failing")
	}
	return Label{}
}

// Rollout returns the state of r, and whether it was forced.
func Rollout(r api.Rollout) Label {
	l := State(r.State)
	if r.Forced {
		l.Text += " (forced)"
	}
	return l
}

// RolloutProgress returns text such as "2/3 updated, 1 verified".
func RolloutProgress(r api.Rollout) string {
	return fmt.Sprintf("%d/%d updated, %d verified", r.Updated, r.Total, r.Verified)
}

// RolloutPlacements returns a copy of all in which those that need attention come first.
func RolloutPlacements(all []api.RolloutPlacement) []api.RolloutPlacement {
	order := []api.PlacementProgress{api.ProgressUnhealthy, api.ProgressStarting, api.ProgressVerifying,
		api.ProgressDeferred, api.ProgressPending, api.ProgressVerified}
	return slices.SortedStableFunc(slices.Values(all), func(x, y api.RolloutPlacement) int {
		return slices.Index(order, x.Progress) - slices.Index(order, y.Progress)
	})
}

// RebootNodes returns a copy of all in which those that need attention come first. A node that is
// pending for a reason gets the step "deferred".
func RebootNodes(all []api.RolloutNode) []api.RolloutNode {
	order := []api.RebootStep{api.RebootFailed, api.RebootVerifying, api.RebootRebooting, api.RebootDraining,
		api.RebootSkipped, api.RebootPending, api.RebootDone, api.RebootUnchanged}
	sorted := slices.SortedStableFunc(slices.Values(all), func(x, y api.RolloutNode) int {
		return slices.Index(order, x.Step) - slices.Index(order, y.Step)
	})
	for i, n := range sorted {
		if n.Step == api.RebootPending && n.Reason != "" {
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
	case s.Healthy < s.Minimum:
		return Danger
	case s.Healthy < s.Desired:
		return Warning
	}
	return Good
}

// KeyExpiry returns Danger if k has expired, Warning if it expires within two weeks, and otherwise Neutral.
func KeyExpiry(k api.APIKey, now time.Time) Severity {
	switch {
	case k.ExpiresAt == nil:
	case !k.ExpiresAt.After(now):
		return Danger
	case k.ExpiresAt.Sub(now) < 14*24*time.Hour:
		return Warning
	}
	return Neutral
}
