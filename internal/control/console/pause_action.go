package console

import (
	"context"

	"muster.internal/api"
	"muster.internal/internal/domain/explain"
)

var pauseAction = machineAction{
	action:  action{ID: "node-pause-config", Label: "Pause configuration", Operation: api.OpPauseConfig},
	Blocker: requireLiveNode,
	One: func(r *request, d *dialog, m api.MachineDetail) error {
		d.Text = explain.PauseEffects
		d.Submit = "Pause"
		d.Done = "Paused the configuration of " + m.Name
		seconds := d.duration(field{Name: "duration_seconds", Label: "Duration", Required: true, Value: "12h", Help: "At most 7d."})
		reason := d.auditReason(true)
		d.Command = command("machine", "config", "pause", m.NodeID, option("for", formatSeconds(seconds)), reason.option())
		d.Run = func(ctx context.Context) error {
			return errorOf(r.api.PauseConfig(ctx, m.NodeID, api.PauseRequest{Seconds: int64(seconds), Reason: reason.value(ctx)}))
		}
		return nil
	},
}

var resumeAction = machineAction{
	action:  action{ID: "node-resume-config", Label: "Resume configuration", Operation: api.OpResumeConfig, Reason: true},
	Blocker: requireLiveNode,
	One: func(r *request, d *dialog, m api.MachineDetail) error {
		d.Text = "The agent undoes the changes made by hand, and the node catches up with rollouts within the disruption budget."
		d.Submit = "Resume"
		d.Done = "Resumed the configuration of " + m.Name
		d.Command = command("machine", "config", "resume", m.NodeID)
		d.Run = func(ctx context.Context) error { return errorOf(r.api.ResumeConfig(ctx, m.NodeID)) }
		return nil
	},
}
