package console

import (
	"cmp"
	"context"
	"fmt"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/explain"
)

func budgetPage(r *request) (*page, error) {
	p := r.sectionPage()
	p.Buttons = []button{r.button("maintenance-set"), r.button("budget-set").primary()}
	// The page does not reload by itself, because the API reads the whole fleet to compute the budget.
	p.Static = true
	b, err := r.api.Budget(r.ctx)
	if err != nil {
		return p, err
	}
	use := tile{Label: "Budget in use", Figure: fmt.Sprint(len(b.Unavailable)), Detail: "There is no limit"}
	if b.Limit > 0 {
		use.Figure = fmt.Sprintf("%d of %s", len(b.Unavailable), api.Count(b.Limit, "node"))
		use.Detail = "Drained, rebooting or being removed"
		if len(b.Unavailable) >= b.Limit {
			use.Tone, use.Detail = display.Warning, "Further drains and reboots wait"
		}
	}
	domain := tile{Label: "Failure domain", Figure: "None", Detail: "Any nodes may be out together"}
	if b.Domain != "" {
		domain.Figure, domain.Detail = b.Domain, "One value of this label at a time"
	}
	window := tile{Label: "Maintenance window", Figure: "Any time", Detail: "When reboots and patching may begin"}
	if len(b.Windows) > 0 {
		window.Figure, window.Detail = "Open", b.Windows.String()
	}
	if b.Window.Closed {
		window.Figure, window.Detail = "Closed", sentenceCase(b.Window.String())
	}
	if b.PatchSelector != "" {
		window.Detail += "; each patches " + b.PatchSelector
	}
	if b.PatchNoReboot {
		window.Detail += " without a reboot"
	}
	if b.MissedPatch != nil {
		p.add(notice{
			Tone:  display.Warning,
			Title: "A recurring patch was missed",
			Text:  sentence(b.MissedPatch.String()),
		})
	}

	nodes := newTable(empty{Title: "No node counts against the budget"}, "Node", "Reason", "Domain")
	for _, n := range pageOf(r, nodes, b.Unavailable) {
		nodes.add(n.ID, nodeLink(n.ID, n.Node), text(sentenceCase(n.Reason)), text(n.Domain))
	}
	if b.Domain == "" {
		nodes.removeColumn("Domain")
	}
	modules := newTable(empty{Title: "No module has a minimum"}, "Module", "Available", "Minimum", "Can be stopped")
	for _, m := range b.Modules {
		spare := number(m.Available - m.Minimum)
		if m.Available < m.Minimum {
			spare = value{Text: "Below minimum", Badge: display.Danger}
		}
		modules.add(m.Module, moduleLink(m.Module), number(m.Available), number(m.Minimum), spare)
	}
	return p.add(tiles{
		use,
		{
			Label:  "Maximum unavailable",
			Figure: cmp.Or(string(b.MaxUnavailable), "No limit"),
			Detail: "Nodes that muster takes out at once",
		},
		domain,
		window,
		{
			Label:  "Minimum healthy time",
			Figure: cmp.Or(formatSeconds(b.MinHealthySeconds), "0s"),
			Detail: "Before a placement counts as available",
		},
	}, columns{newCard("Nodes out of service", nodes), newCard("Module availability", modules)}, faultyNodesCard(b)), nil
}

// warnOfUnlabeledNodes adds a warning to the dialog if any node lacks the given label, which the operator
// has chosen as the failure domain of the disruption budget.
func (d *dialog) warnOfUnlabeledNodes(label string) error {
	nodes, err := api.All(d.request.ctx, d.request.api.Nodes, api.NodeFilter{})
	if err != nil {
		return err
	}
	if warning := explain.UnlabeledNodes(nodes, label); warning != "" {
		d.Preview = []component{notice{Tone: display.Warning, Text: sentence(warning)}}
	}
	return nil
}

// confirmRecurringPatch reports whether a change of the disruption budget would start recurring patching.
// If so, it shows which nodes are affected and adds a confirmation field. It finds out with a dry run,
// which fails with a special error in that case. Any other error is ignored here, because the real
// request will report it.
func (d *dialog) confirmRecurringPatch(change api.BudgetChange) bool {
	_, err := d.request.api.SetBudget(api.WithDryRun(d.request.ctx), change)
	patch := api.RecurringPatchOf(err)
	if patch == nil {
		return false
	}
	d.Consequences = []component{notice{
		Tone:  display.Warning,
		Title: sentenceCase(api.RecurringPatchWarning),
		Text:  "This will " + patch.Action() + ".",
	}}
	d.previewImpact(func(ctx context.Context) error { return errorOf(d.request.api.SetBudget(ctx, change)) })
	d.confirmation("number of nodes", fmt.Sprint(len(patch.NodeIDs)))
	return true
}

var budgetActions = []*action{{
	ID:        "budget-set",
	Label:     "Change budget",
	Operation: api.OpSetBudget,
	Build: func(r *request, d *dialog) error {
		b, err := r.api.Budget(r.ctx)
		if err != nil {
			return err
		}
		d.Text = "A lower budget does not interrupt changes that have started."
		d.Submit = "Save"
		d.Revision = fmt.Sprint(b.Budget)
		limit := module.Amount(d.text(field{
			Name:     "max_unavailable",
			Label:    "Maximum unavailable",
			Value:    string(b.MaxUnavailable),
			Required: b.MaxUnavailable != "",
			Help:     "A number of nodes, or a percentage such as 10%. A percentage is rounded down, but always allows one node.",
		}))
		domain := d.text(field{
			Name:  "domain",
			Label: "Failure domain",
			Value: b.Domain,
			Help:  "A label, such as rack. All unavailable nodes must have the same value of it.",
		})
		seconds := d.duration(field{
			Name:     "min_healthy_seconds",
			Label:    "Minimum healthy time",
			Value:    cmp.Or(formatSeconds(b.MinHealthySeconds), "0s"),
			Required: true,
			Help:     "How long a placement must stay healthy after a start before muster relies on it.",
		})
		faulty := module.Amount(d.text(field{
			Name:        "max_faulty",
			Label:       "Maximum faulty",
			Value:       string(b.MaxFaulty),
			Placeholder: "10%",
			Help:        "How many nodes get no new placements because of a critical condition: a number, or a percentage.",
		}))
		change := api.BudgetChange{
			MaxFaulty:         ifChanged(b.MaxFaulty, faulty),
			MaxUnavailable:    ifChanged(b.MaxUnavailable, limit),
			Domain:            ifChanged(b.Domain, domain),
			MinHealthySeconds: ifChanged(b.MinHealthySeconds, seconds),
		}
		d.Command = command("rollout", "budget", "set", option("max-unavailable", limit), "--domain="+domain,
			option("min-healthy", cmp.Or(formatSeconds(seconds), "0s")), option("max-faulty", faulty))
		d.Done = "Changed the disruption budget"
		d.Run = func(ctx context.Context) error { return errorOf(r.api.SetBudget(ctx, change)) }
		if domain == "" {
			return nil
		}
		return d.warnOfUnlabeledNodes(domain)
	},
}, {
	ID:        "maintenance-set",
	Label:     "Schedule maintenance",
	Operation: api.OpSetBudget,
	Build: func(r *request, d *dialog) error {
		b, err := r.api.Budget(r.ctx)
		if err != nil {
			return err
		}
		d.Text = "Maintenance windows and the recurring patch apply to the whole fleet."
		d.Submit = "Save"
		d.Revision = fmt.Sprint(b.Budget)
		windows, err := api.ParseMaintenanceWindows(d.text(field{
			Name:        "windows",
			Label:       "Maintenance windows",
			Value:       b.Windows.String(),
			Placeholder: "sat,sun 02:00 4h Europe/Berlin",
			Help: "When reboots and patching may begin on a node: days, start, length and time zone. " +
				"Separate windows with a semicolon. Empty means any time.",
		}))
		if err != nil {
			d.reject(sentenceCase(err.Error()))
		}
		patch := d.text(field{
			Name:        "patch_selector",
			Label:       "Patch in each window",
			Value:       b.PatchSelector,
			Placeholder: "state=in_service",
			Help:        "A selector. These nodes get their security updates whenever a window opens.",
		})
		noReboot := d.checkbox(field{
			Name:  "patch_no_reboot",
			Label: "Do not reboot after those updates",
		}, b.PatchNoReboot)
		if patch == "" {
			noReboot = false
		}
		change := api.BudgetChange{
			PatchSelector: ifChanged(b.PatchSelector, patch),
			PatchNoReboot: ifChanged(b.PatchNoReboot, noReboot),
		}
		if windows.String() != b.Windows.String() {
			change.Windows = &windows
		}
		d.Command = command("maintenance", "set", "--window="+windows.String(), "--patch="+patch,
			fmt.Sprint("--no-reboot=", noReboot))
		d.Done = "Changed the maintenance schedule"
		change.Confirm = d.confirmRecurringPatch(change)
		d.Run = func(ctx context.Context) error { return errorOf(r.api.SetBudget(ctx, change)) }
		return nil
	},
}}
