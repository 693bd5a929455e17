package console

import (
	"context"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/explain"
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
	{
		action:  action{ID: "cancel-setup", Label: "Cancel setup", Operation: api.OpTransitionRegistration, Destructive: true, DryRun: true},
		Blocker: registrationAccepts(lifecycle.CancelSetup),
		One:     buildCancelSetup,
	},
	{
		action: action{
			ID:          "registration-disable",
			Label:       "Disable",
			Operation:   api.OpTransitionRegistration,
			Reason:      true,
			Destructive: true,
			DryRun:      true,
		},
		Blocker: registrationAccepts(lifecycle.Disable),
		One: func(r *request, d *dialog, m api.MachineDetail) error {
			d.Text = "The machine's key is revoked at once. Its workloads keep running, but get no updates and lose their database grants. " +
				"To return, the machine must register again."
			d.Submit = "Revoke its key"
			d.Command = command(verbCommand(lifecycle.Registrations, "disable", m.ServerUUID)...)
			d.Done = "Disabled " + m.Name
			d.Run = func(ctx context.Context) error {
				return errorOf(r.api.TransitionRegistration(ctx, m.ServerUUID, lifecycle.Disable))
			}
			return nil
		},
	},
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

// buildCancelSetup builds the dialog that cancels a setup. If the setup has begun by the time of the
// cancellation, the dialog stays open and says what could no longer be stopped.
func buildCancelSetup(r *request, d *dialog, m api.MachineDetail) error {
	d.Title = "Cancel the setup of"
	d.Text = "The machine's key is revoked, and it needs a new approval. Its disks stay unchanged, unless its setup has begun to write."
	if unstoppable := explain.UnstoppableSetup(orZero(m.RegistrationRecord)); unstoppable != "" {
		// This is a preview, because it changes by itself and must not make the submission fail.
		d.Preview = []component{notice{Tone: display.Danger, Title: "The setup has begun", Text: sentence(unstoppable)}}
	}
	d.Command = command(verbCommand(lifecycle.Registrations, "cancel-setup", m.ServerUUID)...)
	d.Run = func(ctx context.Context) error {
		canceled, err := r.api.TransitionRegistration(ctx, m.ServerUUID, lifecycle.CancelSetup)
		if err != nil {
			return err
		}
		if canceled.SetupPermit == lifecycle.NoPermit {
			d.Done = "Canceled the setup of " + m.Name
			return nil
		}
		d.Done = "The setup of " + m.Name + " had already begun"
		d.Result = []component{notice{Tone: display.Danger, Title: "Too late to save the disks", Text: sentence(canceled.LastSetupError)}}
		return nil
	}
	return nil
}
