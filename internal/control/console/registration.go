package console

import (
	"context"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/lifecycle"
)

var registrationActions = []machineAction{
	{
		action:  action{ID: "approve-machine", Label: "Enter approval code", Operation: api.OpApproveCode},
		Blocker: registrationAccepts(lifecycle.Approve),
		One: func(r *request, d *dialog, m api.MachineDetail) error {
			d.Title = "Approve"
			d.Submit = "Approve"
			d.Details = []component{machineFacts(m.MachineView)}
			code := d.text(field{
				Name:        "code",
				Label:       "Approval code",
				Placeholder: "XXX-XXX",
				Required:    true,
				Help:        "Read it from the machine's own screen, because any machine can report any serial number.",
			})
			d.Command = command("machine", "approve", m.ServerUUID, option("code", orPlaceholder(code, "CODE")))
			d.Done = "Approved " + m.Name
			d.Run = func(ctx context.Context) error {
				return errorOf(r.api.ApproveCode(ctx, api.CodeApproval{ServerUUID: m.ServerUUID, Code: code}))
			}
			return nil
		},
	},
	registrationTransition(
		"cancel-setup", "Cancel setup", "cancel-setup",
		lifecycle.CancelSetup,
		"Canceled the setup of",
		"The machine's key is revoked, and it needs a new approval. "+
			"A setup script that has already started is not stopped and may still write to the disks, "+
			"so reboot the machine before you approve it again.",
	),
	registrationTransition(
		"registration-disable", "Disable", "disable",
		lifecycle.Disable,
		"Disabled",
		"The machine's key is revoked at once. Its workloads keep running, but get no updates and lose their database grants. "+
			"To return, the machine must register again.",
	),
	resetAction,
	{
		action: action{
			ID:        "readmit",
			Label:     "Readmit",
			Operation: api.OpTransitionRegistration,
			AlsoNeeds: api.ActExpunge,
		},
		Blocker: func(m api.MachineView) string {
			if !m.Expunged {
				return "The machine is not expunged."
			}
			return ""
		},
		One: func(r *request, d *dialog, m api.MachineDetail) error {
			d.Text = "The machine may register again as a new node. " +
				"Its old key stays revoked, and its boot records stay decommissioned until you enable them."
			d.Details = []component{machineFacts(m.MachineView)}
			d.Command = command("machine", "readmit", m.ServerUUID)
			d.Done = "Readmitted " + m.Name
			d.Run = func(ctx context.Context) error {
				return errorOf(r.api.TransitionRegistration(ctx, m.ServerUUID, lifecycle.Readmit))
			}
			return nil
		},
	},
	{
		action: action{
			ID:          "registration-delete",
			Label:       "Delete registration",
			Operation:   api.OpDeleteRegistration,
			Reason:      true,
			Destructive: true,
			DryRun:      true,
		},
		Blocker: registrationAccepts(lifecycle.Delete),
		Many:    buildBatchForget,
		One: func(r *request, d *dialog, m api.MachineDetail) error {
			d.Text = "The machine's keys are deleted, and it cannot boot from the network until you enable its boot record. " +
				"No data is erased."
			if isLiveNode(m.MachineView) {
				d.Details = append(d.Details, notice{
					Tone:  display.Danger,
					Title: "Its node and disks are permanently decommissioned",
					Text:  "If the machine was stolen, expunge it first. That is not possible afterwards.",
				})
				confirmMachine(d, m.MachineView)
			}
			d.Command = command("machine", "forget", m.ServerUUID)
			d.Done = "Deleted the registration of " + m.Name
			d.Location = "/machines"
			d.Run = func(ctx context.Context) error { return deleteRegistration(ctx, r, m.MachineView) }
			return nil
		},
	},
	{
		action: action{ID: "root-password", Label: "Set root password", Operation: api.OpChangeMachines},
		Blocker: func(m api.MachineView) string {
			if m.Registration != api.Approved {
				return "The machine is not approved."
			}
			return ""
		},
		One: func(r *request, d *dialog, m api.MachineDetail) error {
			d.Text = "Only a hash is stored. The machine receives it at its next boot."
			d.Submit = "Save"
			remove := d.checkbox(field{Name: "clear", Label: "Delete the stored password instead"}, false)
			d.Command = command("machine", "set", m.ServerUUID, toggle("root-password", !remove),
				toggle("no-root-password", remove))
			if remove {
				d.Done = "Deleted the root password"
				d.Run = changeSettings(r, m, api.MachineChange{ClearRootPassword: true})
				return nil
			}
			p := api.RootPassword{Password: d.password(field{Name: "password", Label: "Password", Required: true})}
			d.Done = "Saved the root password"
			d.Run = changeSettings(r, m, api.MachineChange{RootPassword: &p})
			return nil
		},
	},
}

// registrationTransition returns an action that sends lifecycle event e to a machine's registration. The
// argument verb names the equivalent CLI subcommand. The success message is donePrefix followed by the
// machine's name. The argument effect is the text of the dialog.
func registrationTransition(id, label, verb string, e api.Event, donePrefix, effect string) machineAction {
	return machineAction{
		action: action{
			ID:          id,
			Label:       label,
			Operation:   api.OpTransitionRegistration,
			Reason:      e != lifecycle.CancelSetup,
			Destructive: true,
			DryRun:      true,
		},
		Blocker: registrationAccepts(e),
		One: func(r *request, d *dialog, m api.MachineDetail) error {
			if e == lifecycle.Disable {
				d.Submit = "Revoke its key"
			}
			if e == lifecycle.CancelSetup {
				d.Title = "Cancel the setup of"
			}
			d.Text = effect
			d.Command = command(verbCommand(lifecycle.Registrations, verb, m.ServerUUID)...)
			d.Done = donePrefix + " " + m.Name
			d.Run = func(ctx context.Context) error { return errorOf(r.api.TransitionRegistration(ctx, m.ServerUUID, e)) }
			return nil
		},
	}
}
