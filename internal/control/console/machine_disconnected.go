package console

import (
	"muster.internal/api"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/explain"
	"muster.internal/internal/domain/status"
)

var staleNotice = notice{
	Tone: display.Warning,
	Text: "The node is disconnected, so what it last reported may no longer be true.",
}

// disconnectedNodes is the set of the IDs of disconnected nodes.
type disconnectedNodes map[string]bool

func findDisconnectedNodes(r *request) (disconnectedNodes, error) {
	disconnected := disconnectedNodes{}
	for m, err := range eachMachine(r, api.MachineViewFilter{Status: api.StatusDisconnected}) {
		if err != nil {
			return nil, err
		}
		disconnected[m.NodeID] = true
	}
	return disconnected, nil
}

// qualify returns the status to show for a part of a node, such as a disk. A good status becomes
// "Unknown" if the node is disconnected, because its last report may no longer be true.
func (disconnected disconnectedNodes) qualify(nodeID string, reported value) value {
	if disconnected[nodeID] && reported.Badge == display.Good {
		return value{Text: "Unknown", Badge: display.Neutral, Detail: "its node is disconnected"}
	}
	return reported
}

// startActions returns the ID of the power action that may bring a disconnected node back. It returns
// nil if the machine has no BMC.
func startActions(m api.MachineView) []string {
	switch {
	case m.BMC == "":
		return nil
	case m.Power == api.PowerOn:
		return []string{"power-cycle"}
	}
	return []string{"power-on"}
}

// disconnectedCard lists what an operator can do about a disconnected node. "muster machine explain"
// prints the same choices.
func disconnectedCard(r *request, m api.MachineView) card {
	// These are the buttons for each choice, in the order of explain.DisconnectedChoices.
	buttons := [][]button{
		machineButtonsFor(r, m, startActions(m)...),
		nil,
		machineButtonsFor(r, m, "node-expunge"),
		{linkButton("Add machines", "/enrollment")},
	}
	var choices itemList
	for i, c := range explain.DisconnectedChoices(m, status.Argument(&m, m.Name)) {
		choices = append(choices, item{Text: sentence(c.Effect), Command: c.Command, Buttons: buttons[i]})
	}
	return newCard("What you can do", choices)
}
