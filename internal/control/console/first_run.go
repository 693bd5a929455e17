package console

import (
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/status"
)

// A firstStep is one step toward a site's first configured node.
type firstStep struct {
	title  string
	done   bool
	advice item // how to do the step; shown only for the first step that is not done
}

// maxFirstNodes is the largest number of nodes for which the overview still offers the first steps.
// It is small, because finding out whether a node has been configured takes one request per node.
const maxFirstNodes = 3

// firstRunCard tells the operator of a new site what to do next. It returns nil once a node has been
// configured, or if the operator lacks the permission to follow the advice.
func firstRunCard(r *request, s api.FleetStatus) (component, error) {
	nodes := display.Total(s.Nodes)
	usesModules := nodes > 0 && len(s.Modules) > 0
	if !r.may(api.ActBootContent) || nodes > maxFirstNodes || usesModules {
		return nil, nil
	}
	configure := firstStep{
		title: "Configure it",
		advice: item{
			Text:    "A module says what runs on your nodes: files, packages, services, containers or virtual machines.",
			Buttons: []button{r.button("module-add-shipped"), r.button("module-add").primary()},
		},
	}
	if nodes > 0 {
		configured, err := anyOwnResources(r)
		if err != nil {
			return nil, err
		}
		if configured {
			return nil, nil
		}
		// The node may have enrolled without a booter, so the steps for network boot are left out.
		return firstStepsCard(firstStep{title: "Add a machine", done: true}, configure), nil
	}
	steps, err := networkBootSteps(r, s)
	if err != nil {
		return nil, err
	}
	c := firstStepsCard(slices.Concat(steps, machineSteps(r, s), []firstStep{configure})...)
	if slices.ContainsFunc(steps, func(s firstStep) bool { return !s.done }) {
		c.Body = slices.Insert(c.Body, 0, component(notice{
			Tone:  display.Neutral,
			Title: "One command does the first three steps",
			Text: "Use it to set up a new site, or to continue if it was interrupted. " +
				"Name the interface of the network that your machines boot on.",
			Command: "sudo muster init INTERFACE",
		}))
	}
	return c, nil
}

// anyOwnResources reports whether any of the first few nodes has resources that were declared for
// the node itself, and not through a module.
func anyOwnResources(r *request) (bool, error) {
	nodes, err := r.api.Nodes(r.ctx, api.NodeFilter{Live: true, Paging: api.Paging{Limit: maxFirstNodes}})
	return slices.ContainsFunc(nodes.Items, func(n api.Node) bool {
		d, _ := r.api.Declaration(r.ctx, n.ID) // fails for a new node, which has no declaration yet
		return len(d.OwnResources()) > 0
	}), err
}

// networkBootSteps returns the steps that prepare a site for booting machines from the network.
func networkBootSteps(r *request, s api.FleetStatus) ([]firstStep, error) {
	policy, err := r.api.BootPolicy(r.ctx)
	if err != nil {
		return nil, err
	}
	booters, err := r.api.Booters(r.ctx)
	if err != nil {
		return nil, err
	}
	images, err := r.api.Images(r.ctx, api.ImageFilter{})
	if err != nil {
		return nil, err
	}
	booters = slices.DeleteFunc(booters, func(b api.BooterStatus) bool { return b.LastSeen == nil })
	image := item{
		Text:    "New machines boot an image from the network. Build it on a Debian system.",
		Command: imageUploadCommand,
	}
	if slices.ContainsFunc(images.Items, func(i api.Image) bool { return i.Kind != api.CloudImage }) {
		image = item{
			Text:    "An image has been added. Choose it as the enrollment image, which new machines boot.",
			Buttons: []button{r.button("policy-set").labeled("Choose the image").primary()},
		}
	}
	booter := item{
		Text:    "A booter answers machines that boot from the network. None has reported yet.",
		Buttons: []button{linkButton("Go to booters", "/boot/booters").primary()},
	}
	if len(booters) > 0 {
		booter.Text, booter.Command = "No booter is running. Its log says why.", "journalctl -u muster-booter"
	}
	network := item{
		Text:    "Say which addresses your machines get.",
		Buttons: []button{r.button("policy-network").primary()},
	}
	// A booter in proxy mode assigns no addresses, so it needs no network.
	hasProxy := slices.ContainsFunc(booters, func(b api.BooterStatus) bool { return b.Proxy })
	return []firstStep{
		{"Add an enrollment image", policy.EnrollmentImage != nil, image},
		{"Add the boot network", len(policy.Networks) > 0 || hasProxy, network},
		{"Start a booter", s.Booters[status.BooterRunning] > 0, booter},
	}, nil
}

// machineSteps returns the steps of booting and approving the first machine.
func machineSteps(r *request, s api.FleetStatus) []firstStep {
	count := func(statuses ...api.MachineStatus) (n int) {
		for _, status := range statuses {
			n += s.Machines[string(status)]
		}
		return n
	}
	waiting := count(api.StatusAwaitingApproval, api.StatusFailed)
	installing := count(api.StatusSettingUp)
	boot := item{
		Text: "Connect a server to the boot network, and let it boot from the network (PXE). " +
			"Its disks are not changed until you approve it.",
		Buttons: []button{linkButton("Other ways to add one", "/enrollment")},
	}
	if count(api.StatusDiscovered) > 0 {
		boot = item{
			Text: "A machine has asked to boot, and has not registered yet. " +
				"If that takes more than a few minutes, its boot record says why.",
			Buttons: []button{linkButton("View boot records", "/boot/records").primary()},
		}
	}
	approve := item{
		Text:    "Review the plan for its disks. It is then installed, and joins the fleet.",
		Buttons: []button{linkButton("Go to machines", "/machines").primary()},
	}
	i := slices.IndexFunc(s.Attention, func(a api.AttentionItem) bool { return a.Kind == api.AttentionAwaitingApproval })
	if installing > 0 {
		approve = item{Text: "Setup is running. The machine joins the fleet when it has finished."}
	} else if i >= 0 && waiting == 1 {
		// Only one machine waits, so the button can lead straight to its approval.
		if buttons := attentionItem(r, s.Attention[i]).Buttons; len(buttons) == 1 {
			approve.Buttons = []button{buttons[0].primary()}
		}
	}
	return []firstStep{{"Boot a machine", waiting+installing > 0, boot}, {"Approve it", false, approve}}
}

// firstStepsCard lists steps, with the advice for the first that is not done.
func firstStepsCard(steps ...firstStep) card {
	next := slices.IndexFunc(steps, func(s firstStep) bool { return !s.done })
	var list itemList
	for n, s := range steps {
		i := item{Title: text(s.title)}
		switch {
		case s.done:
			i = item{Tone: display.Good, Title: text(s.title + ": done")}
		case n == next:
			i = s.advice
			i.Tone, i.Title = display.Busy, text("Next: "+strings.ToLower(s.title))
		}
		list = append(list, i)
	}
	return newCard("Get started", list)
}
