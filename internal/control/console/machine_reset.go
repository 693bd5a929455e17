package console

import (
	"context"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/explain"
	"muster.internal/internal/domain/lifecycle"
)

var resetAction = machineAction{
	action: action{
		ID:          "factory-reset",
		Label:       "Factory reset",
		Operation:   api.OpResetMachine,
		Reason:      true,
		Destructive: true,
		DryRun:      true,
	},
	Blocker: registrationAccepts(lifecycle.FactoryReset),
	One: func(r *request, d *dialog, m api.MachineDetail) error {
		plan, err := r.api.PlanReset(r.ctx, m.ServerUUID)
		if err != nil {
			return err
		}
		d.Submit = "Reset the machine"
		d.Done = "Reset " + m.Name
		d.Text = "This is the first step of a reinstall. " +
			"The machine's keys are revoked, and its node and disks are decommissioned. " +
			"It enrolls again at its next boot. No data is destroyed until you approve its setup again."
		for _, line := range explain.ResetFates(plan) {
			d.Details = append(d.Details, notice{Tone: display.Neutral, Text: sentence(line)})
		}
		var method api.RestartMethod
		if plan.Restart == "" {
			d.Details = append(d.Details, notice{Tone: display.Warning, Text: sentence(plan.NoRestart)})
		} else if d.checkbox(restartField(plan.Restart), false) {
			method = plan.Restart
		}
		confirmMachine(d, m.MachineView)
		d.Command = command("machine", "factory-reset", m.ServerUUID, toggle("restart", method != ""))
		d.Run = func(ctx context.Context) error { return errorOf(r.api.ResetMachine(ctx, m.ServerUUID, method)) }
		return nil
	},
}

func restartField(method api.RestartMethod) field {
	return field{
		Name:  "restart",
		Label: "Restart it into enrollment, through " + method.Describe(),
		Help:  "This stops whatever still runs on it.",
	}
}

// reinstallHint returns a notice that explains the factory reset, if the operator has typed a word such
// as "reinstall" into the search of the machine list.
func reinstallHint(search string) []component {
	asks := func(word string) bool { return strings.Contains(strings.ToLower(search), word) }
	if !slices.ContainsFunc([]string{"reinstall", "reimage", "reprovision", "factory"}, asks) {
		return nil
	}
	return []component{notice{
		Tone:    display.Neutral,
		Title:   "To reinstall a machine, use a factory reset",
		Text:    `Open the machine, choose "Remove or reset", and answer "It is to be reinstalled".`,
		Command: "muster machine factory-reset MACHINE --restart",
	}}
}

// recordProperties shows the hostname, labels and note that a setup plan gives its machine.
func recordProperties(plan api.SetupPlan) properties {
	labels := strings.Join(display.LabelPairs(plan.Labels), " ")
	return properties{
		{"Hostname", text(plan.Hostname)},
		{"Labels", text(labels)},
		{"Note", text(plan.Note)},
	}.withoutEmpty()
}

// dropFields adds fields for dropping the labels and the note that the machines already have, for
// example from before a factory reset. It stores the input in s, and returns the equivalent flags.
func dropFields(d *dialog, s *api.SetupRequest, machines ...api.MachineDetail) (args []string) {
	if slices.ContainsFunc(machines, func(m api.MachineDetail) bool { return len(m.Labels) > 0 }) {
		s.DropLabels = d.words(field{
			Name:        "drop_labels",
			Label:       "Drop labels",
			Placeholder: "role",
			Help:        "The keys of offered labels to leave out.",
		})
	}
	for _, key := range s.DropLabels {
		args = append(args, option("label", key+"-"))
	}
	hasNote := slices.ContainsFunc(machines, func(m api.MachineDetail) bool { return m.Note != "" })
	if hasNote && d.checkbox(field{Name: "drop_note", Label: "Drop the note"}, false) {
		s.Note = new("")
		args = append(args, "--note=")
	}
	return args
}
