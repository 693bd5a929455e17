package console

import (
	"cmp"
	"context"
	"fmt"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
)

func enrollmentPage(r *request) (*page, error) {
	p := r.sectionPage()
	found, err := r.api.MachineViews(r.ctx, api.MachineViewFilter{Limit: 1}) // only the counts are needed
	if err != nil {
		return p, err
	}
	if n := found.Counts[string(api.StatusAwaitingApproval)]; n > 0 {
		review := linkButton("Review", withQuery("/machines", "status", string(api.StatusAwaitingApproval)))
		p.add(notice{
			Tone:    display.Warning,
			Title:   "Awaiting approval: " + api.Count(n, "machine"),
			Buttons: []button{review},
		})
	}
	policy, err := r.api.BootPolicy(r.ctx)
	if err != nil {
		return p, err
	}
	var windows itemList
	for _, kind := range api.WindowKinds {
		w, err := r.api.Window(r.ctx, kind)
		if err != nil {
			return p, err
		}
		windows = append(windows, windowItem(r, w))
	}
	return p.add(
		columns{
			netbootCard(r, policy),
			stack{
				newCard("With a token", paragraph("For a server that already runs an operating system. "+
					"Install muster-host, run this command on it and paste the token. Its disks are not changed."),
					code{Text: "muster-host enroll"}).withButtons(r.button("token-issue")),
				newCard("With an approval code", paragraph("The server registers itself and shows a code on its screen, "+
					"which you enter here. \"musterd ca\" prints the fingerprint."),
					code{Text: "muster-host register --url URL --ca-fingerprint FINGERPRINT"}).withButtons(r.button("approve-code")),
			},
		},
		card{Title: "Admission windows", Note: "relax admission for a limited time", Body: []component{windows}},
	), nil
}

// netbootCard lists the steps of adding a machine by network boot, and marks those that
// the boot policy is not ready for.
func netbootCard(r *request, policy api.BootPolicy) card {
	network := step{
		Tone:   display.Warning,
		Title:  link("Add a network", "/boot/policy"),
		Detail: "Booters assign addresses from it.",
	}
	if n := len(policy.Networks); n > 0 {
		network.Tone, network.Detail = display.Good, "The boot policy has "+api.Count(n, "network")+"."
	}
	image := step{
		Tone:   display.Warning,
		Title:  link("Choose the enrollment image", "/images"),
		Detail: "New machines boot it to report their hardware.",
	}
	if policy.EnrollmentImage != nil {
		image.Tone, image.Detail = display.Good, "New machines boot "+policy.EnrollmentImage.Name+"."
	}
	admission := step{
		Tone:   display.Good,
		Title:  link("Admit the machine", "/boot/policy"),
		Detail: "The boot policy admits " + strings.ToLower(describeAdmission(policy)) + ".",
	}
	if !policy.AutoEnroll {
		admission.Tone = display.Warning
		admission.Detail = "Automatic enrollment is off. Open the enrollment window, and enroll the machine's boot record."
	}
	intro := paragraph("For a bare machine. muster sets up its disks and serves its operating system.")
	return newCard("By network boot", intro, steps{
		network,
		image,
		admission,
		{
			Title:  text("Boot it from the network"),
			Detail: "It appears under Machines. If it does not, explain its MAC address.",
		},
		{
			Title:  link("Approve its setup", withQuery("/machines", "status", string(api.AwaitingSetup))),
			Detail: "Nothing is written to its disks before you have reviewed the plan.",
		},
	}).withButtons(r.button("boot-explain"))
}

var windowEffects = map[api.WindowKind]string{
	api.AutoApproveWindow: "Servers that register are approved without a code, unless they have ever been disabled.",
	api.EnrollmentWindow: "New machines may announce themselves although automatic enrollment is off. " +
		"They still need setup approval.",
}

// windowItem returns the list item that shows whether an admission window, a period in which new
// machines are admitted more easily, is open. It has the buttons that open and close the window.
func windowItem(r *request, w api.Window) item {
	name := stateLabel(w.Kind) + " window"
	open := r.button("window-open", "kind", string(w.Kind))
	admitted := api.Count(w.Used, "machine") + " admitted"
	if !w.Open {
		i := item{Title: text(name + " is closed"), Text: windowEffects[w.Kind], Buttons: []button{open}}
		if w.EndedAt != nil {
			i.Title.Detail = joinNonEmpty(stateLabel(w.Ended)+" "+relativeTime(*w.EndedAt, r.now), admitted)
		}
		return i
	}
	if w.Count != nil {
		admitted = fmt.Sprintf("%d of %s left", orZero(w.Remaining), api.Count(*w.Count, "slot"))
	}
	return item{
		Tone:    display.Warning,
		Text:    windowEffects[w.Kind],
		Buttons: []button{open.labeled("Restart window"), r.button("window-close", "kind", string(w.Kind))},
		Title: text(name + " is open").withDetail(joinNonEmpty(
			"Closes "+relativeTime(orZero(w.ClosesAt), r.now),
			admitted,
			"opened by "+actorName(w.OpenedBy),
		)),
	}
}

func tokensPage(r *request) (*page, error) {
	p := r.sectionPage(r.button("token-issue").primary()).add(r.filters(
		field{Name: "search", Label: "Search", Placeholder: "Search by ID or comment"},
		field{
			Name:        "state",
			Label:       "State",
			Placeholder: "Any state",
			Options:     choicesOf(api.TokenUnused, api.TokenUsed, api.TokenExpired, api.TokenRevoked),
		},
	))
	tokens, err := r.api.EnrollmentTokens(r.ctx, api.EnrollmentTokenFilter{
		Paging: r.paging(),
		Search: r.query("search"),
		State:  api.TokenState(r.query("state")),
	})
	if err != nil {
		return p, err
	}
	t := newTable(
		r.emptyUnlessFiltered(empty{
			Title: "No enrollment tokens",
			Text:  "A token approves one server that already runs an operating system.",
		}, "search", "state"),
		"Token", "State", "Machine", "Issued", "Expires",
	)
	for _, k := range tokens.Items {
		state, expires := badge(k.State), value{}
		if k.State == api.TokenUnused {
			state.Badge, expires = display.Busy, at(k.ExpiresAt)
		}
		var machine value
		if k.UsedBy != "" {
			machine = link("Enrolled machine", href("/machines", k.UsedBy))
		} else if k.AsNode != "" {
			machine = link("Existing node", href("/machines", k.AsNode))
		}
		revoke := r.button("token-revoke", "id", k.ID).
			disabledIf(k.State != api.TokenUnused, "The token is already "+string(k.State)+".")
		t.add(k.ID, mono(k.ID).withDetail(k.Comment), state, machine, changedBy(k.CreatedAt, k.CreatedBy), expires).
			withMenu(revoke)
	}
	return p.add(newCard("", t.paginate(r, tokens.Next))), nil
}

// windowSubject returns the kind of admission window in the URL parameter "kind", or an error if
// there is no such kind.
func windowSubject(d *dialog) (api.WindowKind, error) {
	kind := api.WindowKind(d.request.query("kind"))
	return kind, api.OneOf("kind", kind, api.WindowKinds)
}

var enrollmentActions = []*action{{
	ID:        "approve-code",
	Label:     "Enter approval code",
	Operation: api.OpApproveCode,
	Build: func(r *request, d *dialog) error {
		d.Title = "Approve a machine"
		d.Submit = "Approve"
		d.Text = "The machine that shows this code joins the fleet."
		code := d.text(field{
			Name:        "code",
			Label:       "Approval code",
			Placeholder: "XXX-XXX",
			Required:    true,
			Help:        "It is on the machine's screen, and in /var/lib/muster-host/approval-code.",
		})
		d.Command = command("machine", "approve", option("code", orPlaceholder(code, "CODE")))
		d.Run = func(ctx context.Context) error {
			m, err := r.api.ApproveCode(ctx, api.CodeApproval{Code: code})
			d.Done = "Approved " + cmp.Or(m.Hostname, m.Serial, m.ServerUUID)
			d.Location = href("/machines", m.ServerUUID)
			return err
		}
		return nil
	},
}, {
	ID:        "window-open",
	Label:     "Open window",
	Operation: api.OpOpenWindow,
	Build: func(r *request, d *dialog) error {
		kind, err := windowSubject(d)
		if err != nil {
			return err
		}
		d.Title = "Open the " + string(kind) + " window"
		d.Text = windowEffects[kind]
		if kind == api.AutoApproveWindow {
			d.Details = []component{notice{
				Tone: display.Warning,
				Text: "Anyone who can reach the control plane can add a node while it is open.",
			}}
		}
		n := api.OpenWindowRequest{Duration: d.duration(field{
			Name:     "duration_seconds",
			Label:    "Duration",
			Value:    "30m",
			Required: true,
			Help:     "At most 24h.",
		})}
		if n.Duration > int(api.MaxWindowDuration.Seconds()) {
			d.reject("a window stays open for at most 24h")
		}
		n.Count = d.optionalNumber(field{
			Name:        "count",
			Label:       "Number of machines",
			Placeholder: "Unlimited",
			Help:        "The window closes when it has admitted this many.",
		})
		d.Command = command("auth", "window", "open", string(kind), option("for", formatSeconds(n.Duration)),
			numberOption("limit", n.Count))
		d.Done = "Opened the " + string(kind) + " window"
		d.Run = func(ctx context.Context) error { return errorOf(r.api.OpenWindow(ctx, kind, n)) }
		return nil
	},
}, {
	ID:        "window-close",
	Label:     "Close window",
	Operation: api.OpCloseWindow,
	Build: func(r *request, d *dialog) error {
		kind, err := windowSubject(d)
		if err != nil {
			return err
		}
		d.Title = "Close the " + string(kind) + " window"
		d.Text = "Machines that it has admitted are not affected."
		d.Command = command("auth", "window", "close", string(kind))
		d.Done = "Closed the " + string(kind) + " window"
		d.Run = func(ctx context.Context) error { return r.api.CloseWindow(ctx, kind) }
		return nil
	},
}, {
	ID:        "token-issue",
	Label:     "Issue token",
	Operation: api.OpIssueEnrollmentToken,
	Build: func(r *request, d *dialog) error {
		d.Title = "Issue an enrollment token"
		d.Text = "The token approves one server, without a code."
		n := api.IssueEnrollmentTokenRequest{
			Comment: d.text(field{Name: "comment", Label: "Comment", Placeholder: "What it is for"}),
			ExpiresIn: d.duration(field{
				Name:        "expires_in_seconds",
				Label:       "Expires after",
				Placeholder: "1h",
				Help:        "At most 30d.",
			}),
		}
		as := d.text(field{
			Name:        "as_node",
			Label:       "Enroll as an existing node",
			Placeholder: "Name or serial number",
			Advanced:    true,
			Help: "For a reinstalled or replaced server. " +
				"It takes over the node's placements, disks and labels, and the old key is revoked.",
		})
		n.ConfirmOff = d.checkbox(field{
			Name:     "confirm_off",
			Label:    "The node's old hardware is off and will stay off",
			Advanced: true,
			Help:     "Other hardware needs this to take over a placement that must not run twice.",
		}, false)
		d.Command = command("auth", "token", "issue", option("comment", n.Comment),
			option("expires", formatSeconds(n.ExpiresIn)), option("as", as), toggle("confirm-off", n.ConfirmOff))
		d.Run = func(ctx context.Context) (err error) {
			if n.AsNode, err = findNodeID(r, as); err != nil {
				return err
			}
			t, err := r.api.IssueEnrollmentToken(ctx, n)
			d.Done = "Issued token " + t.ID
			note := "It works once and expires " + relativeTime(t.ExpiresAt, r.now) + ". " +
				sentence(orZero(t.EnrollmentOutcome).Reason)
			d.Result = append(shownOnce("Token", t.Token, note),
				code{"On the server, run this command and paste the token", "muster-host enroll"})
			return err
		}
		return nil
	},
}, {
	ID:          "token-revoke",
	Label:       "Revoke token",
	Operation:   api.OpRevokeEnrollmentToken,
	Destructive: true,
	DryRun:      true,
	Build: func(r *request, d *dialog) error {
		d.Subject = r.query("id")
		d.Text = "No server can enroll with this token any more."
		d.Command = command("auth", "token", "revoke", orPlaceholder(d.Subject, "ID"))
		d.Done = "Revoked token " + d.Subject
		d.Run = func(ctx context.Context) error { return r.api.RevokeEnrollmentToken(ctx, d.Subject) }
		return nil
	},
}}
