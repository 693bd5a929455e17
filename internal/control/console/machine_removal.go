package console

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/explain"
)

type removalWay struct{ action, situation, effect string }

// removalWays lists the ways to take a machine out, by what happened to it. The order is fixed,
// so that a machine's state never moves a more destructive one into the place of another.
var removalWays = []removalWay{
	{
		"node-remove",
		"It works, and is leaving the fleet",
		"Its workloads are replaced first, and you can cancel until then. You can also have its disks erased.",
	},
	{
		"node-retire",
		"It works, and stays in use without muster",
		"Its workloads are replaced first. The agent then undoes its configuration and deletes its identity. No disk is erased.",
	},
	{
		"node-expunge",
		"It is dead, lost or stolen",
		"Its key is revoked, its workloads are lost, and it is kept out. This cannot be undone. You can also have its disks erased.",
	},
	{
		"factory-reset",
		"It is to be reinstalled",
		"Its workloads must be gone. It keeps its name, labels and note, and its data until you approve its setup.",
	},
	{
		"registration-disable",
		"Its key must be revoked",
		"Its workloads keep running, but get no updates until it has enrolled again. No disk is erased.",
	},
	{
		"node-erase",
		"It has been removed, and its data must be destroyed",
		"All of its disks are erased and verified. Each gets a signed certificate.",
	},
	{
		"registration-delete",
		"It is disabled or was never approved, and should not be listed",
		"Its registration and keys are deleted. If it still has a node, that is permanently decommissioned. No disk is erased.",
	},
}

// batchRemovalWays lists those that apply to several machines at once.
var batchRemovalWays = []removalWay{
	{
		"node-remove",
		"They work, and are leaving the fleet",
		"Their workloads are replaced first, and you can cancel until then. You can also have their disks erased.",
	},
	{
		"registration-delete",
		"They are disabled or were never approved, and should not be listed",
		"Their registrations and keys are deleted. Nodes that they still have are permanently decommissioned. No disk is erased.",
	},
}

const removalText = "Nothing changes yet. The next step shows the effect."

// removalAction changes nothing itself. Each answer opens the dialog of one operation, which has
// its own permission, preview and confirmation.
var removalAction = machineAction{
	action:  action{ID: "machine-removal", Label: "Remove or reset", Operation: api.OpTransitionRegistration},
	Blocker: requireRegistration,
	One: func(r *request, d *dialog, m api.MachineDetail) error {
		d.Title = "What happened to"
		d.ReadOnly = true
		d.Text = removalText
		var ways answers
		for _, w := range removalWays {
			ways = append(ways, answer{
				machineButton(r, w.action, m.MachineView, fromParam, "machine-removal").labeled(w.situation),
				w.effect,
			})
		}
		d.Details = []component{ways}
		return nil
	},
	Many: func(r *request, d *dialog, s machineSelection) error {
		d.Title = "What happened to"
		d.ReadOnly = true
		d.Text = removalText
		var ways answers
		for _, w := range batchRemovalWays {
			able := 0
			for _, m := range s.items {
				if r.console.actions[w.action].machineBlocker(m.MachineView) == "" {
					able++
				}
			}
			b := button{Label: w.situation, Dialog: r.withSelection(w.action, "machine-removal")}
			ways = append(ways, answer{
				b.disabledIf(able == 0, "This applies to none of them."),
				fmt.Sprintf("This applies to %d of them. %s", able, w.effect),
			})
		}
		d.Details = append(d.Details, ways, paragraph("To retire, expunge, reset or disable a machine, select it alone."))
		return nil
	},
}

// buildBatchRemoval removes several nodes. Their number confirms that, but erases nothing.
func buildBatchRemoval(r *request, d *dialog, s machineSelection) error {
	d.Title = "Remove"
	d.Submit = "Remove " + d.Subject
	d.Text = "Each node is evacuated. Once it is empty, it and its disks are decommissioned and its key is revoked. " +
		"Until then, you can return it to service. If a node has a declaration, " + explain.OwnRemoval + "."
	removal, flags := removalFields(d)
	erase := d.checkbox(field{
		Name:  "erase",
		Label: "Erase all of their disks afterwards",
		Help:  "Each machine restarts to erase them, and then powers off.",
	}, false)
	var erasures map[string]*api.EraseMachineRequest
	if erase {
		var err error
		if erasures, err = confirmErasures(s); err != nil {
			return err
		}
	}
	confirmMachines(s)
	d.Command = command(slices.Concat(
		[]string{"machine", "remove"},
		nodeIDs(s.items),
		[]string{toggle("erase", erase)},
		flags,
	)...)
	s.setRun("Started to remove", func(ctx context.Context, m api.MachineDetail) error {
		if removal.Erase = erasures[m.NodeID]; erase {
			removal.Erase.Reason = removal.Reason
		}
		return removeNode(ctx, r, m.NodeID, removal)
	})
	return nil
}

// confirmErasures shows each machine's disks and asks for its serial number. It returns the requests by node ID.
func confirmErasures(s machineSelection) (map[string]*api.EraseMachineRequest, error) {
	d, requests, disks := s.dialog, map[string]*api.EraseMachineRequest{}, 0
	var digests []string
	for _, m := range s.items {
		p, err := d.request.api.PlanMachineErasure(d.request.ctx, m.NodeID)
		if err != nil {
			return nil, err
		}
		erased, skipped := describeMachineErasure(p)
		help := "All data will be destroyed on:\n" + strings.Join(erased, "\n") + prefixed("\nNot erased:\n", strings.Join(skipped, "\n"))
		confirmOneOfSeveral(d, m.MachineView, "To erase "+m.Name, help)
		requests[m.NodeID] = &api.EraseMachineRequest{Plan: p.Digest, Confirm: cmp.Or(m.Serial, m.ServerUUID)}
		digests, disks = append(digests, p.Digest), disks+len(p.Disks)
	}
	d.Revision += strings.Join(digests, " ")
	d.submitErases(api.Count(disks, "disk"))
	return requests, nil
}

// deleteRegistration confirms the end of a node only if m has one. The dialog must then ask for its serial number.
func deleteRegistration(ctx context.Context, r *request, m api.MachineView) error {
	var confirm string
	if isLiveNode(m) {
		confirm = m.ServerUUID
	}
	return r.api.DeleteRegistration(ctx, m.ServerUUID, confirm)
}

// buildBatchForget deletes several registrations. One that still has a node needs its serial number.
func buildBatchForget(r *request, d *dialog, s machineSelection) error {
	d.Title = "Delete the registrations of"
	d.Submit = "Delete " + api.Count(len(s.items), "registration")
	d.Text = "The machines' keys are deleted, and they cannot boot from the network until you enable their boot records. No data is erased."
	args, nodes := []string{"machine", "forget"}, 0
	for _, m := range s.items {
		if args = append(args, m.ServerUUID); isLiveNode(m.MachineView) {
			confirmOneOfSeveral(d, m.MachineView, "To decommission "+m.Name, "")
			nodes++
		}
	}
	if nodes > 0 {
		d.Details = append(d.Details, notice{
			Tone:  display.Danger,
			Title: api.Count(nodes, "machine still has a node", "machines still have nodes"),
			Text: "A node and its disks are permanently decommissioned. If a machine was stolen, expunge it first. " +
				"That is not possible afterwards.",
		})
	}
	confirmMachines(s)
	d.Command = command(args...)
	s.setRun("Deleted the registrations of", func(ctx context.Context, m api.MachineDetail) error {
		return deleteRegistration(ctx, r, m.MachineView)
	})
	return nil
}
