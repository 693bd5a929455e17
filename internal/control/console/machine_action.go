package console

import (
	"cmp"
	"context"
	"iter"
	"slices"
	"strconv"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/lifecycle"
)

// A machineAction is an action on the selected machines. It must set One, Many or both.
type machineAction struct {
	action
	// Blocker returns why a machine cannot take the action, or "".
	Blocker func(m api.MachineView) string
	// One builds the dialog for a single machine.
	One func(r *request, d *dialog, m api.MachineDetail) error
	// Many builds the dialog for several machines, and also for a single machine if One is nil. Unless
	// the action is destructive, each MachineDetail in s may have nothing but its MachineView filled in.
	Many func(r *request, d *dialog, s machineSelection) error
	// Try, if set, sends the action's request without any options. If several machines are selected,
	// the dialog calls Try as a dry run, and skips the nodes that the API refuses.
	Try func(ctx context.Context, r *request, nodeIDs []string) error
}

type machineSelection = selection[api.MachineDetail]

func allMachineActions() []*action {
	var actions []*action
	all := slices.Concat(
		[]machineAction{approveSetupAction, removalAction, eraseMachineAction, acknowledgeAction},
		identityActions,
		registrationActions,
		nodeActions,
		powerActions,
		declarationActions,
		burnInActions,
	)
	for _, m := range all {
		a := m.action
		a.Build = m.build
		a.machineBlocker = m.Blocker
		actions = append(actions, &a)
	}
	return actions
}

// build loads the machines, and passes those that can take the action to One or Many.
func (a machineAction) build(r *request, d *dialog) error {
	s, err := loadSelection(d, source[api.MachineDetail]{
		noun:     "machine",
		id:       func(m api.MachineDetail) string { return m.ID },
		name:     func(m api.MachineDetail) string { return m.Name },
		find:     func(id string) (api.MachineDetail, error) { return r.api.MachineView(r.ctx, id) },
		all:      eachMachine(r, api.MachineViewFilter{}),
		blocker:  func(m api.MachineDetail) string { return a.Blocker(m.MachineView) },
		refusals: func(all []api.MachineDetail) map[string]string { return a.findRefusals(r, all) },
	})
	switch {
	case err != nil:
		return err
	case len(s.items) == 0:
		return nil // loadSelection has blocked the dialog
	case len(s.ids) > 1 && a.Many == nil:
		return api.Problemf(api.CodeInvalid, "this action cannot be applied to %s; select one", api.Count(len(s.ids), "machine"))
	case len(s.ids) == 1 && a.Destructive:
		d.Details = append(d.Details, machineFacts(s.items[0].MachineView))
	}
	// A submission is refused if d.Revision has changed since the form was shown. Adding the IDs to it
	// catches a machine that has got another registration or node in between.
	var records []string
	for _, m := range s.items {
		records = append(records, m.ServerUUID, m.NodeID, m.MachineID)
	}
	d.Revision += strings.Join(records, " ")
	if len(s.ids) > 1 || a.One == nil {
		return a.Many(r, d, s)
	}
	return a.One(r, d, s.items[0])
}

// findRefusals makes a dry run of the action, and returns why the API refuses some of the machines,
// by machine ID. Other errors are ignored here, because the real request reports them.
func (a machineAction) findRefusals(r *request, machines []api.MachineDetail) map[string]string {
	if a.Try == nil || len(machines) > maxDryRunNodes {
		return nil
	}
	dryRun := func(ids []string) error { return a.Try(api.WithDryRun(r.ctx), r, ids) }
	unable, _ := api.LeaveOutUnable(nodeIDs(machines), dryRun)
	reasons := map[string]string{}
	for _, m := range machines {
		if i := slices.IndexFunc(unable, func(u api.UnableNode) bool { return u.NodeID == m.NodeID }); i >= 0 {
			reasons[m.ID] = sentence(unable[i].Detail)
		}
	}
	return reasons
}

// eachMachine yields all machines that a filter selects, with only their MachineView filled in.
// Callers leave f.Sort at its default, the name. In another order, a machine whose status or last
// contact changes between two pages could be skipped.
func eachMachine(r *request, f api.MachineViewFilter) iter.Seq2[api.MachineDetail, error] {
	return func(yield func(api.MachineDetail, error) bool) {
		f.After, f.Limit = "", api.MaxPageSize
		for {
			found, err := r.api.MachineViews(r.ctx, f)
			if err != nil {
				yield(api.MachineDetail{}, err)
				return
			}
			for _, m := range found.Items {
				if !yield(api.MachineDetail{MachineView: m}, nil) {
					return
				}
			}
			if found.Next == "" {
				return
			}
			f.After = found.Next
		}
	}
}

// machineFacts shows the facts that an operator can compare with the physical machine in its rack.
func machineFacts(m api.MachineView) facts {
	return facts(properties{
		{"Model", text(machineModel(m))},
		{"Serial number", mono(m.Serial)},
		{"Rack", text(m.Rack)},
		{"MAC address", mono(m.MAC)},
	}.withoutEmpty())
}

// confirmMachine makes the operator type the machine's serial number, or its UUID if it has
// none.
func confirmMachine(d *dialog, m api.MachineView) string {
	if m.Serial == "" {
		return d.confirmation("UUID", m.UUID)
	}
	return d.confirmation("serial number", m.Serial)
}

// confirmMachines makes the operator type the number of machines. The number is enough, because the
// submission is refused if the set of machines has changed since the dialog was shown (see
// dialog.Revision).
func confirmMachines(s machineSelection) {
	s.dialog.confirmation("number of machines", strconv.Itoa(len(s.items)))
}

// confirmOneOfSeveral makes the operator type the serial number of one machine in a dialog that covers
// several. The argument purpose begins the field's label, as in "To erase web1".
func confirmOneOfSeveral(d *dialog, m api.MachineView, purpose, help string) {
	d.requiredConfirmation(field{
		Name:        "confirm-" + m.ID,
		Placeholder: cmp.Or(m.Serial, m.UUID),
		Label:       purpose + ", type its serial number",
		Help:        help,
	})
}

// machineButton returns the button of a machineAction. The button is disabled if m cannot take the
// action. params are the names and values of further URL parameters.
func machineButton(r *request, actionID string, m api.MachineView, params ...string) button {
	blocker := r.console.actions[actionID].machineBlocker(m)
	return r.button(actionID, append(params, "id", m.ID)...).disabledFor(blocker)
}

func machineButtonsFor(r *request, m api.MachineView, actionIDs ...string) (buttons []button) {
	for _, id := range actionIDs {
		buttons = append(buttons, machineButton(r, id, m))
	}
	return buttons
}

// nextMachineActions returns the IDs of the actions that an operator most likely wants for a machine
// in its current state.
func nextMachineActions(m api.MachineView) []string {
	switch {
	case m.MachineState == api.MachineConflict:
		return []string{"machine-accept", "machine-separate", "machine-move-nic", "machine-forget"}
	case m.Expunged:
		return []string{"readmit"}
	case m.Registration == api.Pending:
		return []string{"approve-machine"}
	case m.Registration == api.AwaitingSetup:
		return []string{"approve-setup"}
	case m.Registration == api.SettingUp:
		return []string{"cancel-setup"}
	case !isLiveNode(m):
		return nil
	case m.Status == api.StatusDisconnected:
		return startActions(m)
	}
	return policyActions(m)
}

// policyActions returns the everyday actions for a node with the policy of m.
func policyActions(m api.MachineView) []string {
	switch m.NodePolicy {
	case api.PolicyInService:
		return []string{"node-drain", "node-reboot"}
	case api.PolicyNoProvision:
		return []string{"node-resume", "node-drain", "node-reboot"}
	}
	return []string{"node-resume", "node-reboot"}
}

// machineButtons returns the buttons and the menu of a machine's page.
func machineButtons(r *request, m api.MachineView) (buttons, menu []button) {
	next := nextMachineActions(m)
	buttons = machineButtonsFor(r, m, next...)
	if len(next) == 1 && strings.HasPrefix(next[0], "approve-") {
		buttons[0] = buttons[0].primary()
	}
	var others []string
	if isLiveNode(m) {
		others = []string{
			"node-cordon",
			"node-patch",
			"node-rename",
			"node-reservoir",
			"node-rekey",
			"root-password",
			"node-force-reboot",
		}
	}
	if m.Status == api.StatusDisconnected {
		others = append(policyActions(m), others...)
	}
	if m.ServerUUID != "" {
		others = append(others, "machine-removal")
	}
	return buttons, append([]button{machineButton(r, "machine-explain", m)}, machineButtonsFor(r, m, others...)...)
}

func machineRowMenu(r *request, m api.MachineView) []button {
	actions := nextMachineActions(m)
	if isLiveNode(m) {
		actions = append(actions, "node-label")
	}
	return machineButtonsFor(r, m, append(actions, "machine-explain")...)
}

// registrationAccepts returns a machineAction.Blocker that blocks the action unless the lifecycle of
// registrations allows event e in the machine's current state.
func registrationAccepts(e api.Event) func(api.MachineView) string {
	return func(m api.MachineView) string {
		switch {
		case m.ServerUUID == "":
			return "The machine has not registered."
		case !lifecycle.Accepts(e, m.Registration):
			return "Not possible while its registration is " + strings.ToLower(stateLabel(m.Registration)) + "."
		}
		return ""
	}
}

// nodeAccepts is like registrationAccepts, for an event that changes a node's policy.
func nodeAccepts(e api.Event) func(api.MachineView) string {
	return func(m api.MachineView) string {
		reason := requireLiveNode(m)
		if reason == "" && !lifecycle.Accepts(e, m.NodePolicy) {
			return "Not possible while the node is " + strings.ReplaceAll(m.StatusText(), "_", " ") + "."
		}
		return reason
	}
}

func requireLiveNode(m api.MachineView) string {
	if !isLiveNode(m) {
		return "The machine is not in the fleet."
	}
	return ""
}
