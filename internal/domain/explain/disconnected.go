package explain

import (
	"muster.internal/api"
	"muster.internal/internal/domain/display"
)

// DisconnectedChoices returns what an operator can do about a disconnected node, from the mildest choice to the
// most final: power on, wait, expunge, replace. The suggested commands refer to the machine by the given name.
func DisconnectedChoices(v api.MachineView, name string) []api.SuggestedAction {
	power := api.SuggestedAction{Command: "muster machine power on " + name, Effect: "power on: starts the machine through its BMC"}
	expunge := api.SuggestedAction{Command: "muster machine expunge " + name + ` --reason "the server has died"`,
		Effect: "expunge, if it will never return: gives up the data on its disks for good, and starts its replicas on other nodes"}
	switch {
	case v.BMC == "":
		power = api.SuggestedAction{Command: "muster machine power status " + name,
			Effect: "power on by hand, and check its network: muster has no confirmed BMC for it"}
		expunge.Effect += "; add --confirm-off once you know that it is off"
	case v.Power == api.PowerOn:
		power = api.SuggestedAction{Command: "muster machine power cycle " + name + ` --now --reason "it does not respond"`,
			Effect: "power on afresh: its BMC reports it on, so first check its network, because its workloads may still be running"}
	}
	replace := "muster machine approve SERIAL"
	if api.ValidHostname(v.Name) {
		replace += " --hostname " + v.Name
	}
	for _, label := range display.LabelPairs(v.Labels) {
		replace += " --label " + label
	}
	return []api.SuggestedAction{
		power,
		{Command: "muster machine show " + name,
			Effect: "wait: it returns to work by itself when it connects, and keeps its placements and data until then"},
		expunge,
		{Command: replace, Effect: "replace, after the expunge: boot a new server from the network, and approve it by its serial number"},
	}
}
