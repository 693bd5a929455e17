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
	advice item // shown if it is the next step
}

// maxFirstNodes is the size up to which a fleet without modules may be new. Each node costs a request.
const maxFirstNodes = 3

// firstRunCard says what to do next. It returns nil once a node has been configured, and for an
// operator who could not follow the advice.
func firstRunCard(r *request, s api.FleetStatus) (component, error) {
	nodes := display.Total(s.Nodes)
	if !r.may(api.ActBootContent) || nodes > maxFirstNodes || nodes > 0 && len(s.Modules) > 0 {
		return nil, nil
	}
	configure := firstStep{
		title: "Configure it",
		advice: item{
			Text:    "A module says what runs on your nodes: files, packages, services, containers or virtual machines.",
			Buttons: []button{r.button("module-add-shipped"), r.button("module-add").primary()},
		},
	}
	if nodes > 0 { // it may have enrolled without a booter, so the other steps no longer matter
		if declared, err := anyOwnResources(r); declared || err != nil {
			return nil, err
		}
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

func anyOwnResources(r *request) (bool, error) {
	nodes, err := r.api.Nodes(r.ctx, api.NodeFilter{Live: true, Paging: api.Paging{Limit: maxFirstNodes}})
	return slices.ContainsFunc(nodes.Items, func(n api.Node) bool {
		d, _ := r.api.Declaration(r.ctx, n.ID) // a new node has none
		return len(d.OwnResources()) > 0
	}), err
}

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
	return []firstStep{
		{"Add an enrollment image", policy.EnrollmentImage != nil, image},
		{
			"Add the boot network",
			len(policy.Networks) > 0 || slices.ContainsFunc(booters, func(b api.BooterStatus) bool { return b.Proxy }),
			item{Text: "Say which addresses your machines get.", Buttons: []button{r.button("policy-network").primary()}},
		},
		{"Start a booter", s.Booters[status.BooterRunning] > 0, booter},
	}, nil
}

func machineSteps(r *request, s api.FleetStatus) []firstStep {
	count := func(statuses ...api.MachineStatus) (n int) {
		for _, status := range statuses {
			n += s.Machines[string(status)]
		}
		return n
	}
	waiting, installing := count(api.StatusAwaitingApproval, api.StatusFailed), count(api.StatusSettingUp)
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
	if installing > 0 {
		approve = item{Text: "Setup is running. The machine joins the fleet when it has finished."}
	} else if i := slices.IndexFunc(s.Attention, func(a api.AttentionItem) bool { return a.Kind == api.AttentionAwaitingApproval }); i >= 0 && waiting == 1 {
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
