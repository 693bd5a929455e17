package console

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/status"
)

func bootersPage(r *request) (*page, error) {
	p := r.sectionPage(r.button("booter-token"))
	booters, err := r.api.Booters(r.ctx)
	if err != nil {
		return p, err
	}
	t := newTable(
		empty{
			Title: "No booter has reported",
			Text: "A booter serves DHCP and boot files on one network segment. " +
				"Start one on the control plane's server, or add another server with a token.",
			Command: "muster init INTERFACE",
		},
		"Booter", "Status", "Networks", "Address", "DHCP", "Staged images", "Connected machines", "Version", "Last report",
	)
	var findings itemList
	for _, b := range booters {
		state, dhcp := booterStatus(r, b), "Assigns addresses"
		if b.Proxy {
			dhcp = "Proxy"
		}
		isRunning := state == status.BooterRunning || state == status.BooterOffline
		t.add(
			b.Booter,
			text(b.Booter),
			badge(state),
			text(strings.Join(b.Networks, ", ")),
			mono(strings.Join(b.Addresses(), " ")),
			text(dhcp),
			number(len(b.Staged)),
			number(b.SessionCount),
			text(b.Version),
			at(orZero(b.LastSeen)),
		).withMenu(
			r.button("booter-set", "name", b.Booter),
			r.button("booter-rm", "name", b.Booter).disabledIf(isRunning, "The booter is running. Stop it first."),
		)
		findings = append(findings, booterFindings(r, b)...)
	}
	if len(findings) > 0 {
		p.add(newCard("Needs attention", findings))
	}
	return p.add(newCard("", t)), nil
}

func booterStatus(r *request, b api.BooterStatus) string {
	return status.OfBooter(&b, r.now, api.BooterSilence)
}

// booterFindings lists what needs attention on a booter: its errors, a wrong clock, other DHCP servers
// and machines in a boot loop.
func booterFindings(r *request, b api.BooterStatus) (items itemList) {
	for _, e := range b.Errors {
		items = append(items, item{Tone: display.Danger, Title: text("Booter " + b.Booter), Text: sentence(e)})
	}
	if problem := b.ClockProblem(); problem != "" {
		items = append(items, item{Tone: display.Warning, Title: text("Booter " + b.Booter), Text: sentence(problem)})
	}
	for _, s := range b.ConflictingServers() {
		items = append(items, item{
			Tone:  display.Warning,
			Title: text("A second DHCP server, " + s.Address + ", answers next to booter " + b.Booter),
			Text: fmt.Sprintf("It answered %s, most recently %s. Disable that server, or run the booter with --proxy.",
				api.Times(s.Differs), relativeTime(s.LastSeen, r.now)),
		})
	}
	for _, l := range b.Loops[:min(len(b.Loops), pageSize)] {
		items = append(items, item{
			Tone:  display.Warning,
			Title: link(l.MAC+" is in a boot loop", bootRecordLink(l.MAC).Href),
			Text: fmt.Sprintf("Booter %s served its %s %s without progress. Serving resumes %s.",
				b.Booter, l.Stage, api.Times(l.Count), relativeTime(l.Until, r.now)),
		})
	}
	return items
}

// stagingTable shows which booters can serve an image.
func stagingTable(r *request, digest string) (*table, error) {
	booters, err := r.api.Booters(r.ctx)
	t := newTable(empty{Title: "No booter has reported"}, "Booter", "Status", "Has this image")
	for _, b := range booters {
		t.add(b.Booter, link(b.Booter, "/boot/booters"), badge(booterStatus(r, b)), yesOrNo(slices.Contains(b.Staged, digest)))
	}
	return t, err
}

// chooseNetworks adds a checkbox for each network of the boot policy, and returns the ticked names.
// The argument initial names the networks that are ticked when the dialog opens. If the policy has only
// one network, that network is ticked instead.
func (d *dialog) chooseNetworks(r *request, initial []string) ([]string, error) {
	policy, err := r.api.BootPolicy(r.ctx)
	if err != nil {
		return nil, err
	}
	f := field{
		Name:     "networks",
		Label:    "Networks",
		Help:     "The booter serves only these. Include those that reach it through a DHCP relay.",
		Selected: initial,
	}
	for _, n := range policy.Networks {
		f.Options = append(f.Options, choice{n.Name, n.Name + " (" + n.Prefix + ")"})
	}
	if len(policy.Networks) == 1 {
		f.Selected = []string{policy.Networks[0].Name}
	}
	return d.checkboxes(f), nil
}

var booterActions = []*action{{
	ID:        "booter-token",
	Label:     "Add booter",
	Operation: api.OpIssueBooterToken,
	Build: func(r *request, d *dialog) error {
		d.Title = "Add a booter"
		d.Text = "This issues a token with which one server joins as a booter. " +
			"If that server is on a new network, add the network to the boot policy first."
		networks, err := d.chooseNetworks(r, nil)
		if err != nil {
			return err
		}
		d.Command = command("boot", "booter", "token", option("network", strings.Join(networks, ",")))
		d.Run = func(ctx context.Context) error {
			t, err := r.api.IssueBooterToken(ctx, api.BooterNetworks{Networks: networks})
			d.Done = "Issued token " + t.KeyID
			d.Result = append(shownOnce("Token", t.Token, "It works once and expires "+relativeTime(t.ExpiresAt, r.now)+"."),
				code{"On the server, run this command and paste the token", "muster init INTERFACE --join -"})
			return err
		}
		return nil
	},
}, {
	ID:        "booter-set",
	Label:     "Change networks",
	Operation: api.OpSetBooterNetworks,
	Build: func(r *request, d *dialog) error {
		d.Subject = r.query("name")
		booters, err := r.api.Booters(r.ctx)
		if err != nil {
			return err
		}
		var current []string
		if i := slices.IndexFunc(booters, func(b api.BooterStatus) bool { return b.Booter == d.Subject }); i >= 0 {
			current = booters[i].Networks
		}
		networks, err := d.chooseNetworks(r, current)
		if err != nil {
			return err
		}
		args := []string{"boot", "booter", "set", orPlaceholder(d.Subject, "BOOTER"), option("network", strings.Join(networks, ","))}
		for _, name := range current {
			if !slices.Contains(networks, name) {
				args = append(args, option("rm-network", name))
			}
		}
		d.Command = command(args...)
		d.Done = "Changed the networks of booter " + d.Subject
		d.Run = func(ctx context.Context) error {
			return r.api.SetBooterNetworks(ctx, d.Subject, api.BooterNetworks{Networks: networks})
		}
		return nil
	},
}, {
	ID:          "booter-rm",
	Label:       "Remove booter",
	Operation:   api.OpRemoveBooter,
	Destructive: true,
	DryRun:      true,
	Build: func(r *request, d *dialog) error {
		d.Subject = r.query("name")
		d.Text = "For a booter that is permanently gone. " +
			"Its keys are revoked, and the unapproved machines that it reported are deleted. " +
			"Approvals of its machines are canceled unless setup has started."
		d.Command = command("boot", "booter", "rm", orPlaceholder(d.Subject, "BOOTER"))
		d.Done = "Removed booter " + d.Subject
		d.Run = func(ctx context.Context) error { return r.api.RemoveBooter(ctx, d.Subject) }
		return nil
	},
}}
