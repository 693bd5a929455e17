package status

import (
	"fmt"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/lag"
)

// minShownLag is how long the control plane must have been behind with its work before the status shows that.
const minShownLag = 30 * time.Second

var lagSymptoms = map[lag.Cause]string{
	lag.Stalled:  "it or its database has not responded",
	lag.Queue:    "agents wait for their turn",
	lag.Planning: "planning is slow",
}

// DescribeLag describes the worst of the control plane's current delays, as in "12s behind: planning is slow".
// It returns "" if no delay has lasted for minShownLag.
func DescribeLag(current lag.Periods) string {
	var worst lag.Period
	for _, p := range current {
		if p.Until.Sub(p.From) >= minShownLag && p.Delay > worst.Delay {
			worst = p
		}
	}
	if worst.Delay == 0 {
		return ""
	}
	where := ""
	if worst.Replica != "" {
		where = " in the replica on " + worst.Replica
	}
	return fmt.Sprintf("%v behind%s: %s (since %s UTC)",
		worst.Delay.Round(time.Second), where, lagSymptoms[worst.Cause], worst.From.UTC().Format(time.DateTime))
}

// checkLag adds an item to l, the list of problems that need attention, if the control plane is behind
// with its work.
func (f *Fleet) checkLag(l *itemList, controlPlane subject) {
	if delay := DescribeLag(f.Behind); delay != "" {
		message := "is " + delay + "; changes take longer, and nodes get more time to respond; " +
			"check the CPU and disk of musterd and its database"
		l.add(api.AttentionBehind, controlPlane, message, "doctor")
	}
}
