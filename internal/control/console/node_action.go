package console

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/explain"
	"muster.internal/internal/domain/lifecycle"
)

// nodeLink links to a node's machine. name may be empty, or a title from api.NodeTitle.
func nodeLink(id, name string) value {
	return link(cmp.Or(withoutShortIDs(name), api.ShortID(id)), href("/machines", id))
}

// findNodeID returns the ID of the node of the machine that ref names, or "" if ref is empty.
func findNodeID(r *request, ref string) (string, error) {
	if ref == "" {
		return "", nil
	}
	m, err := r.api.MachineView(r.ctx, ref)
	if err != nil {
		return "", err
	}
	if m.NodeID == "" {
		return "", api.Problemf(api.CodeNotFound, "machine %s is not a node yet", m.Name)
	}
	return m.NodeID, nil
}

var nodeActions = []machineAction{
	nodeTransition(
		"node-cordon", "Cordon", "cordon",
		lifecycle.NoProvision,
		"Cordoned",
		"No new work is placed there. Existing placements keep running.",
	),
	nodeTransition(
		"node-resume", "Return to service", "uncordon",
		lifecycle.Resume,
		"Returned to service:",
		"This cancels a cordon, a drain or an unfinished removal.",
	),
	{
		action:  action{ID: "node-drain", Label: "Drain", Operation: api.OpDrainNode, DryRun: true},
		Blocker: nodeAccepts(lifecycle.Quiesce),
		Many: func(r *request, d *dialog, s machineSelection) error {
			d.Text = "Placements move, or stop in place with their data, as fast as the disruption budget allows. " +
				"An each_node module keeps running, unless it has on_drain: stop."
			o := overrideFields(d)
			s.setCommand(nodeCommand("drain", toggle("force", o.Force), option("reason", o.Reason)))
			s.setRun("Started to drain", func(ctx context.Context, m api.MachineDetail) error {
				return errorOf(r.api.DrainNode(ctx, m.NodeID, overrideFor(ctx, o)))
			})
			return nil
		},
	},
	{
		action:  action{ID: "node-reboot", Label: "Reboot", Operation: api.OpRebootNodes, Reason: true, DryRun: true},
		Blocker: requireDrainable,
		Many:    buildReboot,
		Try: func(ctx context.Context, r *request, ids []string) error {
			return errorOf(r.api.RebootNodes(ctx, api.RebootRequest{NodeIDs: ids}))
		},
	},
	{
		action:  action{ID: "node-patch", Label: "Patch", Operation: api.OpPatchNodes, Reason: true, DryRun: true},
		Blocker: requireDrainable,
		Many:    buildPatch,
		Try: func(ctx context.Context, r *request, ids []string) error {
			return errorOf(r.api.PatchNodes(ctx, api.PatchRequest{NodeIDs: ids}))
		},
	},
	{
		action: action{
			ID:          "node-force-reboot",
			Label:       "Reboot without draining",
			Operation:   api.OpForceReboot,
			Destructive: true,
			DryRun:      true,
		},
		Blocker: requireLiveNode,
		One: func(r *request, d *dialog, m api.MachineDetail) error {
			d.Text = "The node reboots at once, regardless of the disruption budget. The override is recorded in the audit log."
			d.Submit = "Reboot now"
			reason := d.auditReason(false)
			d.Command = command("machine", "reboot", m.NodeID, "--now", reason.option())
			d.Done = "Asked " + m.Name + " to reboot"
			d.Run = func(ctx context.Context) error {
				return errorOf(r.api.ForceReboot(ctx, api.ForceRebootRequest{
					NodeIDs: []string{m.NodeID},
					Reason:  reason.value(ctx),
					Confirm: d.confirmedModules(ctx),
				}))
			}
			return nil
		},
	},
	{
		action: action{
			ID:        "node-label",
			Label:     "Edit labels",
			Operation: api.OpChangeMachines,
			Reason:    true,
			DryRun:    true,
		},
		Blocker: requireLiveNode,
		Many: func(r *request, d *dialog, s machineSelection) error {
			d.Text = "Modules select nodes and spread replicas by label, so a change can move or end placements."
			change, args := s.labelChange(s.items[0].Labels)
			s.setCommand(nodeCommand("label", args...))
			d.Run = func(ctx context.Context) error {
				change.Confirm = d.confirmedModules(ctx)
				return errorOf(r.api.ChangeMachines(ctx, api.MachineChange{IDs: nodeIDs(s.items), Labels: change}))
			}
			return nil
		},
	},
	{
		action:  action{ID: "node-rename", Label: "Rename", Operation: api.OpChangeMachines, DryRun: true},
		Blocker: requireLiveNode,
		One: func(r *request, d *dialog, m api.MachineDetail) error {
			name := d.text(field{
				Name:     "hostname",
				Label:    "Name",
				Required: true,
				Value:    orZero(m.Node).Hostname,
				Help:     "The machine's own hostname is not changed.",
			})
			d.Text = "Modules that use the variable node.hostname get the new name."
			d.Submit = "Rename"
			d.Done = "Renamed the node"
			d.Command = command("machine", "set", m.NodeID, option("name", orPlaceholder(name, "NAME")))
			d.Run = func(ctx context.Context) error {
				return changeSettings(r, m, api.MachineChange{Hostname: &name, Labels: api.LabelChange{Confirm: d.confirmedModules(ctx)}})(ctx)
			}
			return nil
		},
	},
	{
		action:  action{ID: "node-reservoir", Label: "Reserve capacity", Operation: api.OpChangeMachines},
		Blocker: requireLiveNode,
		One: func(r *request, d *dialog, m api.MachineDetail) error {
			d.Text = "The planner does not allocate reserved capacity. Existing placements stay."
			d.Submit = "Save"
			d.Done = "Changed the reserved capacity of " + m.Name
			args := []string{"machine", "set", m.NodeID}
			// amount adds a field and its flag. It returns nil if the operator left the value unchanged.
			amount := func(name, label string, current int64) *int64 {
				n := d.number(field{Name: name, Label: label, Value: strconv.FormatInt(current, 10)})
				args = append(args, option("reserve-"+strings.ReplaceAll(name, "_", "-"), strconv.Itoa(n)))
				return ifChanged(current, int64(n))
			}
			was := orZero(m.Node).Reservoir
			c := api.ReservoirChange{
				CPUMillis: amount("cpu_millis", "CPU, in thousandths of a processor", was.CPUMillis),
				MemoryMiB: amount("memory_mib", "Memory, in MiB", was.MemoryMiB),
				DiskMiB:   amount("disk_mib", "Pool space, in MiB", was.DiskMiB),
			}
			d.Command = command(args...)
			d.Run = changeSettings(r, m, api.MachineChange{Reservoir: c})
			return nil
		},
	},
	agentCommand(
		"node-rekey", "Replace credentials",
		api.CommandRekey,
		"machine credential rekey",
		"The agent generates a new key pair and obtains a new certificate. "+
			"The old credentials stay valid until the new ones are first used.",
	),
	pauseAction,
	resumeAction,
	agentCommand(
		"node-apply", "Apply now",
		api.CommandReportNow,
		"machine config report --now",
		"The agent applies its declaration again and reports the result. "+
			"Every change that it had reverted is tried again.",
	),
	{
		action: action{
			ID:          "node-acknowledge-foreign",
			Label:       "Acknowledge their loss",
			Operation:   api.OpAcknowledgeForeign,
			Destructive: true,
		},
		Blocker: requireLiveNode,
		One: func(r *request, d *dialog, m api.MachineDetail) error {
			node, err := r.api.Node(r.ctx, m.NodeID)
			d.Title = "Acknowledge workloads on"
			d.Text = "A factory reset is refused until you accept that these workloads may be lost. Nothing is stopped now."
			d.Details = append(d.Details, foreignTable(node))
			d.Submit = "Acknowledge"
			d.Done = "Acknowledged the workloads on " + m.Name
			shown := api.AcknowledgeForeignRequest{Workloads: node.UnacknowledgedForeign()}
			// The dialog refuses a submission if its Revision has changed since it was shown, so the
			// operator acknowledges only workloads that they have seen.
			d.Revision = fmt.Sprint(shown.Workloads)
			d.Command = command("machine", "acknowledge", m.NodeID, "--foreign", "all")
			d.Run = func(ctx context.Context) error { return errorOf(r.api.AcknowledgeForeign(ctx, m.NodeID, shown)) }
			return err
		},
	},
	{
		action: action{
			ID:          "node-remove",
			Label:       "Remove from the fleet",
			Operation:   api.OpRemoveNode,
			Destructive: true,
			DryRun:      true,
		},
		Blocker: nodeAccepts(lifecycle.GracefulRemove),
		Many:    buildBatchRemoval,
		One: func(r *request, d *dialog, m api.MachineDetail) error {
			d.Title = "Remove"
			d.Text = "The node is evacuated. Once it is empty, it and its disks are decommissioned and its key is revoked. " +
				"Until then, you can return it to service."
			// The error is ignored: many nodes have no declaration, and it is needed only for this warning.
			if own, _ := r.api.Declaration(r.ctx, m.NodeID); len(own.OwnResources()) > 0 {
				d.Details = append(d.Details, notice{Tone: display.Warning, Text: "First, " + explain.OwnRemoval + "."})
			}
			removal, flags := removalFields(d)
			d.Submit = "Remove the machine"
			var err error
			if removal.Erase, err = offerMachineErasure(d, m, removal.Reason); err != nil {
				return err
			}
			confirmMachine(d, m.MachineView)
			d.Command = command(append([]string{"machine", "remove", m.NodeID, toggle("erase", removal.Erase != nil)}, flags...)...)
			d.Done = "Started to remove " + m.Name
			d.Run = func(ctx context.Context) error { return removeNode(ctx, r, m.NodeID, removal) }
			return nil
		},
	},
	{
		action: action{
			ID:          "node-retire",
			Label:       "Undo configuration and remove",
			Operation:   api.OpSendCommand,
			Reason:      true,
			Destructive: true,
			DryRun:      true,
		},
		Blocker: requireLiveNode,
		One: func(r *request, d *dialog, m api.MachineDetail) error {
			d.Title = "Retire"
			d.Submit = "Undo its configuration and remove it"
			d.Text = "Once the node has no placements, its agent removes what it created, " +
				"restores what it adopted and deletes its identity. The node is then decommissioned."
			confirmMachine(d, m.MachineView)
			d.Command = command("machine", "retire", m.NodeID)
			d.Done = "Started to retire " + m.Name
			d.Run = func(ctx context.Context) error { return errorOf(r.api.SendCommand(ctx, m.NodeID, api.CommandRetire)) }
			return nil
		},
	},
	{
		action: action{
			ID:          "node-expunge",
			Label:       "Expunge",
			Operation:   api.OpExpungeNode,
			Destructive: true,
			DryRun:      true,
		},
		Blocker: nodeAccepts(lifecycle.Expunge),
		One: func(r *request, d *dialog, m api.MachineDetail) error {
			d.Text = "For a failed, lost or stolen machine. " +
				"Its key is revoked at once, its disks are expunged and its placements are lost. " +
				"The services that muster started on it stop, including host configuration such as a firewall. " +
				"A fleet-owned machine is powered off, without a shutdown if it has a BMC. This cannot be undone."
			d.Submit = "Expunge the machine"
			reason := d.auditReason(true)
			erase, err := offerMachineErasure(d, m, reason.text)
			if err != nil {
				return err
			}
			x := api.ExpungeRequest{
				Erase:      erase,
				ConfirmOff: d.checkbox(confirmOffField, false),
				Confirm:    cmp.Or(m.Serial, m.ServerUUID),
			}
			// confirmMachine adds the field in which the operator must type a confirmation, and the
			// dialog checks that input itself. x.Confirm is always filled in correctly, so that a dry
			// run can show other reasons for a refusal before anything is typed.
			confirmMachine(d, m.MachineView)
			d.Command = command("machine", "expunge", m.NodeID, toggle("erase", erase != nil),
				toggle("confirm-off", x.ConfirmOff), reason.option())
			d.Done = "Expunged " + m.Name
			d.Run = func(ctx context.Context) error {
				x.Reason = reason.value(ctx)
				x.AbandonData = d.confirmedModules(ctx)
				return errorOf(r.api.ExpungeNode(ctx, m.NodeID, x))
			}
			return nil
		},
	},
}

// nodeCommand returns a function that gives the arguments of "muster machine VERB" for a
// machine, as selection.setCommand needs.
func nodeCommand(verb string, args ...string) func(api.MachineDetail) []string {
	return func(m api.MachineDetail) []string {
		return append(verbCommand(lifecycle.Nodes, verb, m.NodeID), args...)
	}
}

// nodeTransition returns an action that sends lifecycle event e to each selected node. The argument verb
// names the equivalent CLI command, donePrefix begins the message that reports success, and the argument
// effect is the dialog's text.
func nodeTransition(id, label, verb string, e api.Event, donePrefix, effect string) machineAction {
	return machineAction{
		action:  action{ID: id, Label: label, Operation: api.OpTransitionNode, Reason: true, DryRun: true},
		Blocker: nodeAccepts(e),
		Many: func(r *request, d *dialog, s machineSelection) error {
			d.Text = effect
			s.setCommand(nodeCommand(verb))
			s.setRun(donePrefix, func(ctx context.Context, m api.MachineDetail) error {
				if _, err := r.api.TransitionNode(ctx, m.NodeID, e); err != nil {
					return err
				}
				return reportUnstoppable(r, d, m)
			})
			return nil
		},
	}
}

// reportUnstoppable adds the reboot or patch that goes on, although the drain of m has just been ended, to the
// dialog's result.
func reportUnstoppable(r *request, d *dialog, m api.MachineDetail) error {
	if m.NodePolicy != api.PolicyQuiesce {
		return nil
	}
	node, err := r.api.Node(r.ctx, m.NodeID)
	for _, text := range explain.UnstoppableWork(node) {
		d.Result = append(d.Result, notice{Tone: display.Warning, Text: sentence(text)})
	}
	return err
}

// agentCommand returns an action that sends a command to a node's agent. The argument verb is the
// equivalent CLI command without the node's ID, and the argument effect is the dialog's text.
func agentCommand(id, label string, kind api.CommandKind, verb, effect string) machineAction {
	return machineAction{
		action:  action{ID: id, Label: label, Operation: api.OpSendCommand, DryRun: true},
		Blocker: requireLiveNode,
		One: func(r *request, d *dialog, m api.MachineDetail) error {
			d.Text = effect
			d.Command = command(slices.Concat(strings.Fields(verb), []string{m.NodeID})...)
			d.Done = "Asked " + m.Name + " to " + kind.Describe()
			if !m.Connected {
				d.Details = append(d.Details, notice{
					Tone: display.Warning,
					Text: "The agent is disconnected. It gets the request when it reconnects.",
				})
			}
			d.Run = func(ctx context.Context) error { return errorOf(r.api.SendCommand(ctx, m.NodeID, kind)) }
			return nil
		},
	}
}

// requireDrainable returns why a machine cannot be part of a reboot or patch rollout, or "" if it
// can. Its node must either accept a drain, or be draining or drained already.
func requireDrainable(m api.MachineView) string {
	if m.NodePolicy == api.PolicyQuiesce {
		return requireLiveNode(m)
	}
	return nodeAccepts(lifecycle.Quiesce)(m)
}

// bootableImages returns the images that the operator may reboot nodes into.
func bootableImages(r *request) (names []choice, err error) {
	if !r.may(api.ActBootContent) {
		return nil, nil
	}
	images, err := api.All(r.ctx, r.api.Images, api.ImageFilter{})
	for _, i := range images {
		if i.RunsAgent() && !i.Replaced {
			names = append(names, choice{i.Name, i.Name})
		}
	}
	return names, err
}

func buildPatch(r *request, d *dialog, s machineSelection) error {
	d.Text = "A rollout drains each node that has updates, installs them, and reboots it, within the disruption budget. " +
		"It removes no package, and skips those with a declared version."
	d.Submit = "Start patching"
	request := api.PatchRequest{NodeIDs: nodeIDs(s.items)}
	request.All = d.checkbox(field{Name: "all", Label: "Install all updates, not only security updates"}, false)
	request.NoReboot = d.checkbox(field{
		Name:  "no_reboot",
		Label: "Do not reboot",
		Help:  "Services may keep running the old code. The node is reported as needing a reboot until it has had one.",
	}, false)
	request.Packages = strings.Fields(d.text(field{
		Name:     "packages",
		Label:    "Packages",
		Help:     "Update only these. Separate the names by spaces.",
		Advanced: true,
	}))
	images, err := bootableImages(r)
	if err != nil {
		return err
	}
	if len(images) > 0 && slices.ContainsFunc(s.items, func(m api.MachineDetail) bool { return m.RunningImage != "" }) {
		request.Image = d.choose(field{
			Name:    "image",
			Label:   "Image",
			Options: append([]choice{{"", "Keep the image and its kernel"}}, images...),
			Help:    "Nodes that run one of muster's images reboot into this one instead.",
		})
	}
	request.DeadlineSeconds = d.duration(field{
		Name:        "deadline_seconds",
		Label:       "Deadline",
		Placeholder: "20m",
		Help:        "How long a node may take for each step.",
		Advanced:    true,
	})
	d.Command = command(slices.Concat([]string{"machine", "patch"}, request.NodeIDs, []string{
		toggle("all-updates", request.All),
		toggle("no-reboot", request.NoReboot),
		option("package", strings.Join(request.Packages, ",")),
		option("image", request.Image),
		option("deadline", formatSeconds(request.DeadlineSeconds)),
	})...)
	d.Run = func(ctx context.Context) error {
		return d.startRollout(ctx, "patch", request.NodeIDs, func(ids []string) (api.Rollout, error) {
			request.NodeIDs = ids
			request.GiveUp = orZero(d.impact).Losses() // accepts the losses that the dialog's preview showed
			request.Remove = orZero(d.impact).Leftovers()
			return r.api.PatchNodes(ctx, request)
		})
	}
	return nil
}

func buildReboot(r *request, d *dialog, s machineSelection) error {
	d.Text = "A rollout drains each node, reboots it and checks its image and health, within the disruption budget. " +
		"It halts if a node does not return."
	d.Submit = "Start reboot"
	images, err := bootableImages(r)
	if err != nil {
		return err
	}
	image := field{Name: "image", Label: "Image", Options: []choice{{"", "Keep the assigned image"}}}
	// A connected node that reports no running image boots a system that is installed on its disks. It
	// cannot reboot into another image, so no images are offered if the selection has such a node.
	installed := slices.IndexFunc(s.items, func(m api.MachineDetail) bool { return m.Connected && m.RunningImage == "" })
	if installed >= 0 && len(images) > 0 && len(s.items) > 1 {
		image.Help = s.items[installed].Name + " boots an installed system. " +
			"To upgrade the others, add the term image to the list's labels."
	}
	if installed < 0 {
		image.Options = append(image.Options, images...)
	}
	request := api.RebootRequest{
		NodeIDs: nodeIDs(s.items),
		DeadlineSeconds: d.duration(field{
			Name:        "deadline_seconds",
			Label:       "Deadline",
			Placeholder: "20m",
			Help:        "How long a node may take to return, and then to become healthy.",
			Advanced:    true,
		}),
	}
	if len(images) > 0 {
		request.Image = d.choose(image)
	}
	d.Command = command(slices.Concat([]string{"machine", "reboot"}, request.NodeIDs, []string{
		option("image", request.Image),
		option("deadline", formatSeconds(request.DeadlineSeconds)),
	})...)
	d.Run = func(ctx context.Context) error {
		return d.startRollout(ctx, "reboot", request.NodeIDs, func(ids []string) (api.Rollout, error) {
			request.NodeIDs = ids
			request.GiveUp = orZero(d.impact).Losses() // accepts the losses that the dialog's preview showed
			request.Remove = orZero(d.impact).Leftovers()
			return r.api.RebootNodes(ctx, request)
		})
	}
	return nil
}

// startRollout starts a rollout that reboots or patches nodes, by calling the function send. If the
// API refuses some of the nodes, it calls send again without them. The dialog's dry run has usually
// removed such nodes from the selection already, but a large selection gets no dry run.
func (d *dialog) startRollout(
	ctx context.Context,
	verb string,
	nodeIDs []string,
	send func(nodeIDs []string) (api.Rollout, error),
) error {
	if onlyChecks(ctx) && len(nodeIDs) > maxDryRunNodes {
		return api.ErrDryRun // skip the dry run, and report it as passed
	}
	unable, err := api.LeaveOutUnable(nodeIDs, func(ids []string) error {
		rollout, err := send(ids)
		d.Done = "Started to " + verb + " " + d.Subject
		d.Location = href("/rollouts", rollout.ID)
		return err
	})
	if len(unable) > 0 {
		d.Done += ", without " + api.Count(len(unable), "node") + " that could not begin; " + unable[0].Detail
	}
	return err
}

// maxDryRunNodes is the largest selection that a reboot or patch dialog checks with a dry run. A dry run
// reads each node inside a write transaction, so a larger one would hold up all other changes every
// time the dialog's input changes. The real request makes the same checks in any case.
const maxDryRunNodes = 200

// removalFields adds the fields for removing one node or many. It returns the input as a request, and
// as the flags of the equivalent command.
func removalFields(d *dialog) (api.RemoveNodeRequest, []string) {
	keep := d.checkbox(field{
		Name:     "keep_boot_records",
		Label:    "Keep serving the boot image after the removal",
		Advanced: true,
	}, false)
	o := overrideFields(d)
	return api.RemoveNodeRequest{KeepBootRecords: keep, Override: o},
		[]string{toggle("keep-boot-records", keep), toggle("force", o.Force), option("reason", o.Reason)}
}

// overrideFields adds a field for the reason, and a checkbox that overrides the disruption budget in an
// emergency. Ticking the checkbox makes the dialog destructive and the reason required.
func overrideFields(d *dialog) (o api.Override) {
	if d.request.may(api.ActNodeChange) {
		o.Force = d.checkbox(field{
			Name:     "force",
			Label:    "Emergency: ignore the disruption budget and module minimums, and wait for no replacement",
			Advanced: true,
		}, false)
	}
	d.Destructive = d.Destructive || o.Force
	o.Reason = d.auditReason(o.Force).text
	return o
}

// overrideFor prepares o, the option that exempts a drain or removal from the disruption budget, for an
// API request. The API refuses o.Force without a reason. But a dialog previews the request in a dry run
// before the operator has typed a reason, so if ctx marks a dry run, the result has a placeholder reason.
func overrideFor(ctx context.Context, o api.Override) api.Override {
	if o.Force {
		o.Reason = reasonInput{text: o.Reason}.value(ctx) // unchanged, except in a dry run
	}
	return o
}

func removeNode(ctx context.Context, r *request, nodeID string, removal api.RemoveNodeRequest) error {
	removal.Override = overrideFor(ctx, removal.Override)
	return errorOf(r.api.RemoveNode(ctx, nodeID, removal))
}

func nodeIDs(machines []api.MachineDetail) (ids []string) {
	for _, m := range machines {
		ids = append(ids, m.NodeID)
	}
	return ids
}
