package console

import (
	"cmp"
	"context"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/lifecycle"
)

var identityActions = []machineAction{
	conflictAction(
		"machine-accept",
		"Accept as the same machine",
		lifecycle.Accept,
		"This is the known machine, with changed hardware. It takes over the registration.",
	),
	conflictAction(
		"machine-separate",
		"Treat as a different machine",
		lifecycle.Separate,
		"This is a different machine. It gets its own UUID.",
	),
	conflictAction(
		"machine-move-nic",
		"Move the NIC here",
		lifecycle.MoveNIC,
		"The network adapter has moved from the other machine to this one.",
	),
	conflictAction("machine-forget", "Forget", lifecycle.Forget, "The entry is deleted until the machine registers again."),
	{
		action: action{ID: "machine-note", Label: "Edit note", Operation: api.OpChangeMachines},
		Blocker: func(m api.MachineView) string {
			if m.MachineID == "" {
				return "The machine has not registered."
			}
			return ""
		},
		One: func(r *request, d *dialog, m api.MachineDetail) error {
			const help = "For other operators. It has no effect on the machine."
			note := strings.TrimSpace(d.textarea(field{Name: "note", Label: "Note", Value: m.Note, Help: help}))
			d.Run = changeSettings(r, m, api.MachineChange{Note: &note})
			d.Submit = "Save"
			d.Done = "Saved the note"
			d.Command = command("machine", "set", m.ID, "--note="+note)
			return nil
		},
	},
	{
		action: action{ID: "machine-explain", Label: "Explain", Operation: api.OpExplain},
		Blocker: func(m api.MachineView) string {
			if m.ServerUUID == "" && m.MachineID == "" && m.ExpectedID == "" {
				return "The machine has only asked to boot. See its Power and boot tab."
			}
			return ""
		},
		One: func(r *request, d *dialog, m api.MachineDetail) error {
			kind, id := api.SubjectMachine, cmp.Or(m.ServerUUID, m.MachineID, m.ExpectedID)
			if isLiveNode(m.MachineView) {
				kind, id = api.SubjectNode, m.NodeID
			}
			e, err := r.api.Explain(r.ctx, kind, id)
			d.ReadOnly = true
			d.Wide = true
			d.Details = []component{explanationItems(e)}
			d.Command = command("machine", "explain", id)
			return err
		},
	},
}

// conflictAction returns an action that resolves a conflict between the identities of two machines by
// sending event e. effect is the dialog's explanation.
func conflictAction(id, label string, e api.Event, effect string) machineAction {
	return machineAction{
		action: action{
			ID:          id,
			Label:       label,
			Operation:   api.OpTransitionMachine,
			DryRun:      true,
			Destructive: e == lifecycle.Forget,
		},
		Blocker: func(m api.MachineView) string {
			// ConflictActions has the names of lifecycle events, but with hyphens for underscores.
			isEvent := func(a string) bool { return strings.ReplaceAll(a, "-", "_") == string(e) }
			if !slices.ContainsFunc(m.ConflictActions, isEvent) {
				return "This does not resolve this kind of conflict."
			}
			return ""
		},
		One: func(r *request, d *dialog, m api.MachineDetail) error {
			d.Text = effect
			d.Done = "Resolved the conflict"
			d.Location = "/machines"
			d.Details = []component{
				machineFacts(m.MachineView),
				notice{Tone: display.Warning, Text: sentence(orZero(m.Identity).Reason)},
			}
			d.Command = command(verbCommand(lifecycle.Machines, strings.TrimPrefix(id, "machine-"), m.MachineID)...)
			d.Run = func(ctx context.Context) error { return errorOf(r.api.TransitionMachine(ctx, m.MachineID, e)) }
			return nil
		},
	}
}

// changeSettings returns a function for dialog.Run that applies c to machine m.
func changeSettings(r *request, m api.MachineDetail, c api.MachineChange) func(context.Context) error {
	c.IDs = []string{cmp.Or(m.MachineID, m.NodeID, m.ServerUUID)}
	return func(ctx context.Context) error { return errorOf(r.api.ChangeMachines(ctx, c)) }
}
