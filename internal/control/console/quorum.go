package console

import (
	"cmp"
	"context"
	"fmt"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
)

func memberState(m api.QuorumMember) value {
	return badge(m.State).withDetail(sentenceCase(m.Detail))
}

func quorumLink(name string) string { return withQuery("/disks/quorums", "name", name) }

// quorumsPage shows the members if there is one quorum, or if the query names one.
func quorumsPage(r *request) (*page, error) {
	p := disksSection(r)
	s, err := r.api.QuorumStatus(r.ctx, api.QuorumFilter{Name: r.query("name")})
	if err != nil {
		return p, err
	}
	p.Static, p.Buttons = len(s.Quorums) > 10, []button{r.button("quorum-policy").primary()} // the call reads every member
	policy := tile{Label: "Encryption of new disks", Figure: "Off", Detail: "Existing quorums keep working"}
	if s.Policy.Enabled {
		policy.Figure, policy.Detail = "On", "The system pool is not encrypted"
	}
	p.add(tiles{policy, {Label: "One quorum for", Figure: cmp.Or(s.Policy.Label, "The fleet"), Detail: "At most 32 members each"}})
	quorums := newTable(empty{Title: "No quorum yet", Text: "A quorum lets a majority of its nodes unlock each other's encrypted disks."},
		"Quorum", "Epoch", "Threshold", "Margin", "Disks", "Next step")
	for _, q := range pageOf(r, quorums, s.Quorums) {
		margin := value{}
		if q.HasMargin() {
			if margin = number(q.Margin); q.Margin <= 0 {
				margin.Badge = display.Danger
			}
		}
		quorums.add(q.Name, mono(q.Name).linkedTo(quorumLink(q.Name)), text(sentenceCase(q.DescribeEpoch())), text(q.DescribeThreshold()), margin, text(q.DescribeDisks()), text(sentenceCase(q.Next))).withMenu(
			r.button("quorum-rotate", "id", q.Name).disabledIf(q.Pending != nil, "An epoch is being prepared."),
			r.button("quorum-abort", "id", q.Name).disabledIf(q.Pending == nil, "No epoch is being prepared."),
			r.button("quorum-export", "id", q.Name).disabledIf(q.Epoch == 0, "The quorum has not formed."))
	}
	p.add(newCard("Quorums", quorums))
	if len(s.Quorums) == 1 {
		p.add(newCard("Members", memberTable(s.Quorums[0].Members)))
	}
	if s.WaitingTotal > 0 {
		p.add(newCard(api.Count(s.WaitingTotal, "node")+" without a quorum", memberTable(s.Waiting)))
	}
	return p, nil
}

func memberTable(all []api.QuorumMember) component {
	t := newTable(empty{Title: "No members"}, "Node", "State", "Disks")
	for _, m := range all {
		t.add(m.NodeID, nodeLink(m.NodeID, m.Node), memberState(m), text(sentenceCase(m.DescribeDisks())))
	}
	return t
}

// dialogQuorum returns the quorum that a dialog is about.
func dialogQuorum(d *dialog) (api.Quorum, error) {
	s, err := d.request.api.QuorumStatus(d.request.ctx, api.QuorumFilter{Name: d.request.query("id")})
	if err != nil {
		return api.Quorum{}, err
	} else if len(s.Quorums) != 1 {
		return api.Quorum{}, api.Problemf(api.CodeNotFound, "name one quorum")
	}
	d.Subject = s.Quorums[0].Name
	return s.Quorums[0], nil
}

var quorumActions = []*action{
	{
		ID: "quorum-policy", Label: "Change policy", Operation: api.OpSetQuorumPolicy,
		Build: func(r *request, d *dialog) error {
			s, err := r.api.QuorumStatus(r.ctx, api.QuorumFilter{})
			if err != nil {
				return err
			}
			p := s.Policy
			d.Text, d.Submit, d.Revision = "Disks that are adopted while the policy is on are encrypted. Other disks stay as they are.", "Save", fmt.Sprint(p)
			p.Enabled = d.checkbox(field{Name: "enabled", Label: "Form quorums and encrypt new disks", Help: "A new node then enters service only after it has joined a quorum."}, p.Enabled)
			p.RecoveryKey = d.text(field{Name: "recovery_key", Label: "Recovery key", Value: p.RecoveryKey, Required: true,
				Help: "The public key (age1...) that age-keygen prints. Create it on an offline computer, and never enter the private key here."})
			p.Label = d.text(field{Name: "label", Label: "Label", Value: p.Label, Help: "A label, such as rack, with one quorum for each value. Without it, the fleet is one quorum."})
			p.AllowStandalone = d.checkbox(field{Name: "allow_standalone", Label: "Accept quorums of one or two nodes", Help: "They protect a stolen disk, but not a stolen machine."}, p.AllowStandalone)
			d.Command, d.Done = command("disk", "encryption", "disable"), "Changed the quorum policy"
			if p.Enabled && !api.IsPrivateRecoveryKey(p.RecoveryKey) {
				d.Command = command("disk", "encryption", "enable", option("recovery-key", p.RecoveryKey), "--label="+p.Label, fmt.Sprintf("--allow-standalone=%t", p.AllowStandalone))
			}
			d.Run = func(ctx context.Context) error {
				was := s.Policy
				return errorOf(r.api.SetQuorumPolicy(ctx, api.QuorumPolicyChange{
					Enabled: ifChanged(was.Enabled, p.Enabled), RecoveryKey: ifChanged(was.RecoveryKey, p.RecoveryKey),
					Label: ifChanged(was.Label, p.Label), AllowStandalone: ifChanged(was.AllowStandalone, p.AllowStandalone),
				}))
			}
			return nil
		},
	}, {
		ID: "quorum-rotate", Label: "Rotate secret", Operation: api.OpRotateQuorum, DryRun: true,
		Build: func(r *request, d *dialog) error {
			q, err := dialogQuorum(d)
			d.Text = "A new epoch gets a new secret and the policy's recovery key, and the members rekey their disks."
			force := d.checkbox(field{Name: "force", Label: "Proceed although members are disconnected", Help: "Until they return, one more failure can leave only the recovery key."}, false)
			revoke := d.words(field{Name: "revoke", Label: "Members to revoke", Help: "The node IDs of members that a restore of the database lost. Their encrypted disks do not open again."})
			d.Command, d.Done = command("disk", "encryption", "rotate", toggle("force", force), option("revoke", strings.Join(revoke, ",")), q.Name), "Started a new epoch of "+q.Name
			d.Run = func(ctx context.Context) error {
				return errorOf(r.api.RotateQuorum(ctx, q.Name, api.RotateQuorumRequest{Force: force, Revoke: revoke}))
			}
			return err
		},
	}, {
		ID: "quorum-abort", Label: "Abort epoch", Operation: api.OpAbortQuorumEpoch, DryRun: true,
		Build: func(r *request, d *dialog) error {
			q, err := dialogQuorum(d)
			epoch := orZero(q.Pending).Epoch
			if epoch == 0 {
				d.Blocked = "No epoch is being prepared."
			}
			d.Text, d.Revision = "The committed epoch stays in effect. If the members still need to change, muster tries again after ten minutes.", fmt.Sprint(epoch)
			d.Command, d.Done = command("disk", "encryption", "abort", q.Name), fmt.Sprintf("Aborted epoch %d of %s", epoch, q.Name)
			d.Run = func(ctx context.Context) error {
				return errorOf(r.api.AbortQuorumEpoch(ctx, q.Name, api.AbortEpochRequest{Epoch: epoch}))
			}
			return err
		},
	}, {
		ID: "quorum-export", Label: "Show certificate", Operation: api.OpQuorumCertificate,
		Build: func(r *request, d *dialog) error {
			c, err := r.api.QuorumCertificate(r.ctx, r.query("id"))
			d.ReadOnly, d.Wide, d.Subject, d.Command = true, true, c.Quorum, command("disk", "encryption", "export", c.Quorum)
			d.Text, d.Details = "With the private recovery key, this certificate opens the quorum's disks until they are rekeyed.", []component{code{"Certificate", string(c.Certificate)}}
			return err
		},
	},
}
