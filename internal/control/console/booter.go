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
	p := bootSection(r, r.button("booter-token"))
	booters, err := r.api.Booters(r.ctx)
	if err != nil {
		return p, err
	}
	t := newTable(empty{Title: "No booter has reported", Text: "A booter serves DHCP and boot files on one network segment. Start one on the control plane's server, or add another server with a token.",
		Command: "muster init INTERFACE"},
		"Booter", "Status", "Address", "DHCP", "Staged images", "Connected machines", "Version", "Last report")
	var findings itemList
	for _, b := range booters {
		state, dhcp := booterStatus(r, b), "Assigns addresses"
		if b.Proxy {
			dhcp = "Proxy"
		}
		t.add(b.Booter, text(b.Booter), badge(state), mono(strings.Join(b.Addresses(), " ")), text(dhcp), number(len(b.Staged)), number(b.SessionCount), text(b.Version), at(orZero(b.LastSeen))).
			withMenu(r.button("booter-rm", "name", b.Booter).disabledIf(state == status.BooterRunning || state == status.BooterOffline, "The booter is running. Stop it first."))
		findings = append(findings, booterFindings(r, b)...)
	}
	if len(findings) > 0 {
		p.add(newCard("Needs attention", findings))
	}
	return p.add(newCard("", t)), nil
}

func booterStatus(r *request, b api.BooterStatus) string {
	return status.OfBooter(&b, r.now, status.BooterSilence)
}

func booterFindings(r *request, b api.BooterStatus) (items itemList) {
	for _, e := range b.Errors {
		items = append(items, item{Tone: display.Danger, Title: text("Booter " + b.Booter), Text: sentence(e)})
	}
	if problem := b.ClockProblem(); problem != "" {
		items = append(items, item{Tone: display.Warning, Title: text("Booter " + b.Booter), Text: sentence(problem)})
	}
	for _, s := range b.ConflictingServers() {
		items = append(items, item{Tone: display.Warning, Title: text("A second DHCP server, " + s.Address + ", answers next to booter " + b.Booter),
			Text: fmt.Sprintf("It answered %s, most recently %s. Disable that server, or run the booter with --proxy.", api.Times(s.Differs), relativeTime(s.LastSeen, r.now))})
	}
	for _, l := range b.Loops[:min(len(b.Loops), pageSize)] {
		items = append(items, item{Tone: display.Warning, Title: link(l.MAC+" is in a boot loop", bootRecordLink(l.MAC).Href),
			Text: fmt.Sprintf("Booter %s served its %s %s without progress. Serving resumes %s.", b.Booter, l.Stage, api.Times(l.Count), relativeTime(l.Until, r.now))})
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

var booterActions = []*action{{
	ID: "booter-token", Label: "Add booter", Operation: api.OpIssueBooterToken,
	Build: func(r *request, d *dialog) error {
		d.Title, d.Text = "Add a booter", "This issues a token with which one server joins as a booter. "+
			"If that server is on a new network, add the network to the boot policy first."
		d.Command = command("boot", "booter", "token")
		d.Run = func(ctx context.Context) error {
			t, err := r.api.IssueBooterToken(ctx)
			d.Done = "Issued token " + t.KeyID
			d.Result = append(shownOnce("Token", t.Token, "It works once and expires "+relativeTime(t.ExpiresAt, r.now)+"."),
				code{"On the server, run this command and paste the token", "muster init INTERFACE --join -"})
			return err
		}
		return nil
	},
}, {
	ID: "booter-rm", Label: "Remove booter", Operation: api.OpRemoveBooter, Destructive: true, DryRun: true,
	Build: func(r *request, d *dialog) error {
		d.Subject = r.query("name")
		d.Text = "For a booter that is permanently gone. Machines that were connected to it are marked disconnected, and their approvals are canceled unless setup has started."
		d.Details = []component{notice{Tone: display.Warning, Text: "Its API keys stay valid. Revoke them if it was lost or stolen."}}
		d.Command, d.Done = command("boot", "booter", "rm", orPlaceholder(d.Subject, "BOOTER")), "Removed booter "+d.Subject
		d.Run = func(ctx context.Context) error { return r.api.RemoveBooter(ctx, d.Subject) }
		return nil
	},
}}
