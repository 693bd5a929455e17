package console

import (
	"context"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
)

func claimsPage(r *request) (*page, error) {
	p := r.sectionPage().add(r.filters(
		field{Name: "search", Label: "Search", Placeholder: "Search by holder or workload"},
		machineFilter,
		field{
			Name:        "ended",
			Label:       "State",
			Placeholder: "Not ended",
			Options:     []choice{{"true", "Include ended claims"}},
		},
	))
	node, err := findNodeID(r, r.query("machine"))
	if err != nil {
		return p, err
	}
	claims, err := r.api.Claims(r.ctx, api.ClaimFilter{
		Paging: r.paging(),
		NodeID: node,
		Search: r.query("search"),
		Ended:  r.query("ended") != "",
	})
	if err != nil {
		return p, err
	}
	t := claimTable(r, claims.Items, r.emptyUnlessFiltered(empty{
		Title: "No workload claims",
		Text: "Another scheduler, such as Kubernetes, claims the nodes and disks that it needs. " +
			"A drain or removal then waits until it releases them.",
	}, "search", "machine"))
	return p.add(newCard("", t.paginate(r, claims.Next))), nil
}

func claimTable(r *request, claims []api.Claim, ifEmpty empty) *table {
	t := newTable(ifEmpty, "Holder", "State", "Node", "Since", "Lease expires")
	for _, c := range claims {
		state, expires := badge(c.State), at(c.Deadline(r.now))
		if !c.Live() {
			state, expires = value{Text: stateLabel(c.Ended), Badge: display.Neutral}, value{}
		}
		t.add(
			c.ID,
			text(c.Holder).withDetail(c.Reason),
			state.withDetail(c.StateReason),
			claimedObject(r, c),
			at(c.Since),
			expires,
		).withMenu(r.button("claim-break", "id", c.ID).disabledIf(!c.Live(), "The claim has ended."))
	}
	return t
}

// claimedObject returns a link to the node that another scheduler, such as Kubernetes, has claimed
// in c. If c covers only one disk of the node, the link also names that disk.
func claimedObject(r *request, c api.Claim) value {
	v := nodeLink(c.NodeID, c.NodeName)
	if c.DiskID == "" {
		return v
	}
	v.Href += "/disks"
	v.Detail = "Only disk " + c.DiskID
	found, _ := r.api.Disks(r.ctx, api.DiskFilter{Search: c.DiskID}) // if this fails, the ID stays in place of the name
	if len(found.Items) == 1 {
		v.Detail = "Only disk " + found.Items[0].Disk.Name()
	}
	return v
}

var claimActions = []*action{{
	ID:          "claim-break",
	Label:       "Break claim",
	Operation:   api.OpBreakClaim,
	Destructive: true,
	DryRun:      true,
	Build: func(r *request, d *dialog) error {
		c, err := r.api.Claim(r.ctx, r.query("id"), api.ClaimWait{})
		if err != nil {
			return err
		}
		// The error is ignored, because the claim's machine may have been deleted.
		if m, err := r.api.MachineView(r.ctx, c.NodeID); err == nil {
			c.NodeName = m.Name
		}
		if !c.Live() {
			d.Blocked = "The claim has ended."
		}
		d.Subject = c.Holder
		d.Text = "Drains and removals stop waiting for this claim, so its holder may lose these workloads. " +
			"The holder can see your reason."
		d.Details = []component{properties{
			{"Node", claimedObject(r, c)},
			{"Workloads", text(c.Reason)},
			{"State", badge(c.State)},
		}}
		reason := d.auditReason(true)
		d.Command = command("module", "claim", "release", c.ID, "--force", reason.option())
		d.Done = "Broke the claim of " + c.Holder
		d.Run = func(ctx context.Context) error {
			return errorOf(r.api.BreakClaim(ctx, c.ID, api.ClaimBreak{Reason: reason.value(ctx)}))
		}
		return nil
	},
}}
