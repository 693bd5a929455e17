package audit

import (
	"time"

	"muster.internal/api"
)

// ActionUnrequestedReboot is the action for a node that has returned with another boot ID, although muster
// neither rebooted it nor changed its power.
const ActionUnrequestedReboot = "unrequested_reboot"

// canceledRebootGrace is how long a node may go on polling after it was too late to cancel its reboot.
const canceledRebootGrace = 5 * time.Minute

// A Restart is a change of a node's boot ID.
type Restart struct {
	// FirstPoll and LastPoll are the first and the last known poll of the old boot. FirstPoll may be zero.
	FirstPoll, LastPoll time.Time
	BootID              string // of the new boot
}

// IsExplainedBy reports whether muster caused the restart, or may have. The entries are the latest about
// the node and about its power, each newest first. A reboot that is still in progress has no such entry.
func (r Restart) IsExplainedBy(entries []api.AuditEntry) bool {
	endedAt := map[string]time.Time{} // by the ID of a power operation
	for _, e := range entries {
		d := detailOf(e)
		action := api.PowerAction(d.text("action"))
		changesPower := action.CutsPower() || action.PowersOn()
		explains := false
		switch e.Action {
		case "rebooted":
			explains = d.text("boot_id") == r.BootID
		case "command_void":
			wasSent := d["told"] == true && rebootNames[api.CommandKind(d.text("verb"))] != ""
			explains = wasSent && e.At.Add(canceledRebootGrace).After(r.LastPoll)
		case "power_succeeded", "power_failed": // an action that failed may still have been carried out
			endedAt[d.text("operation_id")] = e.At
		case "request_power":
			// An operation that was requested before the old boot caused that one, even if its result came later.
			ended, hasEnded := endedAt[d.text("operation_id")]
			endedOldBoot := e.At.After(r.FirstPoll) && ended.After(r.LastPoll)
			explains = changesPower && (!hasEnded || endedOldBoot)
			endedAt[d.text("replaces")] = e.At // a replaced operation gets no result
		}
		if explains {
			return true
		}
	}
	return false
}
