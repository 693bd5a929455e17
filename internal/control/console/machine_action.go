package console

import (
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/lifecycle"
)

// A machineAction is an action on the machines that the parameter "id" names. It has either
// One or, if it can be applied to a selection, Many.
type machineAction struct {
	action
	// Blocker returns why a machine cannot take the action, or "".
	Blocker func(m api.MachineView) string
	One     func(r *request, d *dialog, m api.MachineDetail) error
	Many    func(r *request, d *dialog, s machineSelection) error
}

type machineSelection = selection[api.MachineDetail]

func allMachineActions() []*action {
	var actions []*action
	for _, m := range slices.Concat([]machineAction{approveSetupAction, removalAction, eraseMachineAction, allowMasterKeyAction}, identityActions, registrationActions, nodeActions, powerActions, declarationActions, grantActions) {
		a := m.action
		a.Build, a.machineBlocker = m.build, m.Blocker
		actions = append(actions, &a)
	}
	return actions
}

// build loads the machines, and passes those that can take the action to One or Many.
func (a machineAction) build(r *request, d *dialog) error {
	find := func(r *request, id string) (api.MachineDetail, error) { return r.api.MachineView(r.ctx, id) }
	name := func(m api.MachineDetail) string { return m.Name }
	blocker := func(m api.MachineDetail) string { return a.Blocker(m.MachineView) }
	s, err := loadSelection(d, "machine", find, name, blocker)
	switch {
	case err != nil || len(s.items) == 0:
		return err
	case len(s.ids) > 1 && a.Many == nil:
		return api.Problemf(api.CodeInvalid, "this action cannot be applied to %s; select one", api.Count(len(s.ids), "machine"))
	case len(s.ids) == 1 && a.Destructive:
		d.Details = append(d.Details, machineFacts(s.items[0].MachineView))
	}
	// The action must apply to exactly the records that the dialog showed.
	for _, m := range s.items {
		d.Revision += m.ServerUUID + " " + m.NodeID + " " + m.MachineID + "\n"
	}
	if a.Many != nil {
		return a.Many(r, d, s)
	}
	return a.One(r, d, s.items[0])
}

// machineFacts shows what an operator can check against the machine's label and position.
func machineFacts(m api.MachineView) facts {
	return facts(properties{{"Model", text(machineModel(m))}, {"Serial number", mono(m.Serial)}, {"Rack", text(m.Rack)}, {"MAC address", mono(m.MAC)}}.withoutEmpty())
}

// confirmMachine makes the operator type the machine's serial number, or its UUID if it has
// none.
func confirmMachine(d *dialog, m api.MachineView) string {
	if m.Serial == "" {
		return d.confirmation("UUID", m.UUID)
	}
	return d.confirmation("serial number", m.Serial)
}

// machineButton returns the button of a machineAction, disabled if m cannot take it.
func machineButton(r *request, actionID string, m api.MachineView, params ...string) button {
	return r.button(actionID, append(params, "id", m.ID)...).disabledFor(r.console.actions[actionID].machineBlocker(m))
}

func machineButtonsFor(r *request, m api.MachineView, actionIDs ...string) (buttons []button) {
	for _, id := range actionIDs {
		buttons = append(buttons, machineButton(r, id, m))
	}
	return buttons
}

// nextMachineActions returns the actions that an operator most likely wants.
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
	case m.NodePolicy == api.PolicyInService:
		return []string{"node-drain", "node-reboot"}
	case m.NodePolicy == api.PolicyNoProvision:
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
		others = []string{"node-cordon", "node-rename", "node-reservoir", "node-rekey", "root-password", "node-force-reboot"}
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

// registrationAccepts returns a Blocker that asks the transition table.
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
			return "The node is " + strings.ToLower(machineStatusLabel(m.Status)) + "."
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
