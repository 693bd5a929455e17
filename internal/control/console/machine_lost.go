package console

import (
	"muster.internal/api"
	"muster.internal/internal/domain/explain"
	"muster.internal/internal/domain/status"
)

// startActions returns the action that may bring a disconnected node back, if it has a BMC.
func startActions(m api.MachineView) []string {
	switch {
	case m.BMC == "":
		return nil
	case m.Power == api.PowerOn:
		return []string{"power-cycle"}
	}
	return []string{"power-on"}
}

// lostNodeCard shows the choices of "muster machine explain" for a disconnected node.
func lostNodeCard(r *request, m api.MachineView) card {
	buttons := [][]button{ // in the order of the choices
		machineButtonsFor(r, m, startActions(m)...), nil, machineButtonsFor(r, m, "node-expunge"), {linkButton("Add machines", "/enrollment")},
	}
	var choices itemList
	for i, c := range explain.LostNodeChoices(m, status.Argument(&m, m.Name)) {
		choices = append(choices, item{Text: sentence(c.Effect), Command: c.Command, Buttons: buttons[i]})
	}
	return newCard("What you can do", choices)
}
