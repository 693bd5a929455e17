package console

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/audit"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/proto/checkpoint"
)

// alarmingWords are the parts of an audit action's name that make the console show the entry in red.
var alarmingWords = []string{
	"fail",
	"refused",
	"unhealthy",
	"overdue",
	"expunge",
	"conflict",
	"halt",
	"outage_began",
	"degraded",
	"placement_lost",
	"missing",
	"reverted",
}

// auditTone returns the color of an audit entry. requestedBy is the person or other caller who asked
// for the action, or "" if nobody did.
func auditTone(action, requestedBy string) display.Severity {
	for _, word := range alarmingWords {
		if strings.Contains(action, word) {
			return display.Danger
		}
	}
	if requestedBy != "" {
		return display.Busy
	}
	return display.Neutral
}

func auditPage(r *request) (*page, error) {
	// The page does not reload by itself, so that new entries do not move the rows that are being read.
	p := &page{
		Title:  "Audit log",
		Static: true,
		Buttons: []button{
			linkButton("Recovery", "/audit/recovery"),
			r.button("audit-checkpoint"),
			r.button("audit-verify"),
		},
	}
	form := r.filters(
		field{Name: "subject", Label: "Subject", Placeholder: "Machine or other name"},
		field{Name: "actor", Label: "Actor", Placeholder: "Actor, such as ada"},
		field{Name: "search", Label: "Text", Placeholder: "Text, such as a reason"},
		field{Name: "kind", Label: "Type", Placeholder: "Type, such as node"},
		field{Name: "people", Label: "Actors", Placeholder: "All actors", Options: []choice{{"true", "Only people"}}},
		field{Name: "since", Label: "Since", Placeholder: "Since, such as 7d"},
		field{Name: "until", Label: "Until", Placeholder: "Until YYYY-MM-DD"},
	)
	if r.operator.Selector != "" {
		// The API refuses a text search by an operator who is limited to some nodes, because a match
		// could reveal text that is hidden from them.
		form.Fields = slices.DeleteFunc(form.Fields, func(f field) bool { return f.Name == "search" })
	}
	p.add(form)
	entries, err := r.api.Audit(r.ctx, api.AuditFilter{
		Paging:      r.paging(),
		NewestFirst: true,
		WithNames:   true,
		Subject:     r.query("subject"),
		Actor:       r.query("actor"),
		People:      r.query("people") != "",
		Search:      r.query("search"),
		Kind:        r.query("kind"),
		Since:       r.query("since"),
		Until:       r.query("until"),
	})
	if err != nil {
		return p, err
	}
	none := r.emptyUnlessFiltered(
		empty{Title: "The audit log is empty"},
		"subject", "actor", "people", "search", "kind", "since", "until",
	)
	if entries.Next != "" {
		none = empty{
			Title: "No match so far",
			Text:  "The next page searches older entries. A subject, an actor or a period makes the search faster.",
		}
	}
	nodeName := nodeNameFinder(r)
	t := newTable(none, "Time (UTC)", "Action", "Subject", "Actor")
	for _, e := range entries.Items {
		seq := strconv.FormatInt(e.Seq, 10)
		t.add(
			seq,
			exactly(e.At),
			text(stateLabel(audit.ActionName(e))).withDetail(audit.Summary(e)),
			auditSubject(e, nodeName),
			auditActor(e),
		).withMenu(
			r.button("audit-entry", "seq", seq),
			linkButton("Show only this subject", r.changeQuery("subject", e.Subject)),
			linkButton("Show only this actor", r.changeQuery("actor", e.Actor)),
		)
	}
	return p.add(newCard("", t.paginate(r, entries.Next))), nil
}

// historyCard shows the newest audit entries of a subject.
func historyCard(r *request, subject string) (card, error) {
	const maxEntries = 8
	entries, err := r.api.Audit(r.ctx, api.AuditFilter{
		Paging:      api.Paging{Limit: maxEntries},
		Subject:     subject,
		NewestFirst: true,
		WithNames:   true,
	})
	if p, ok := errors.AsType[*api.Problem](err); ok && len(p.Errors) == 1 && p.Errors[0].Field == "subject" {
		// The API refuses a subject that has no entries. Here that is just an empty history.
		err = nil
	}
	var list steps
	for _, e := range entries.Items {
		cause := audit.CauseOf(e)
		list = append(list, step{
			Tone:   auditTone(e.Action, cause.By),
			Title:  text(stateLabel(audit.ActionName(e))),
			Detail: cause.Reason,
			Aside:  at(e.At).withDetail(audit.ActorName(e)),
		})
	}
	c := card{Title: "History", More: link("Audit log", withQuery("/audit", "subject", subject)), Body: []component{list}}
	if len(list) == 0 {
		c.Body = []component{paragraph("No changes have been recorded, or they have been archived.")}
	}
	return c, err
}

func auditActor(e api.AuditEntry) value {
	switch kind, id, _ := strings.Cut(e.Actor, ":"); kind {
	case "node":
		return text(audit.ActorName(e)).withDetail("Agent")
	case "key":
		return mono(id).linkedTo(withQuery("/access/keys", "search", id)).withDetail("API key")
	}
	return text(audit.ActorName(e))
}

// auditSubjectPages maps a type of subject to the page that lists such objects.
var auditSubjectPages = map[string]string{
	"boot-policy":      "/boot/policy",
	"booter":           "/boot/booters",
	"budget":           "/rollouts/budget",
	"claim":            "/placements/claims",
	"firmware":         "/disks/firmware",
	"enrollment-token": "/enrollment/tokens",
	"window":           "/enrollment",
	"shared-identity":  "/enrollment/shared",
	"key":              "/access/keys",
	"operator":         "/access/operators",
	"secret":           "/access/secrets",
}

// nodeNameFinder returns a function that returns the name of a node, or "" if there is no such node any more. It
// asks the API once for each node.
func nodeNameFinder(r *request) func(id string) string {
	names := map[string]string{}
	return func(id string) string {
		if _, isKnown := names[id]; !isKnown {
			n, _ := r.api.MachineView(r.ctx, id)
			names[id] = n.Name
		}
		return names[id]
	}
}

// auditSubject returns the name of the object that an entry is about, linked to its page if it has one.
func auditSubject(e api.AuditEntry, nodeName func(id string) string) value {
	kind, id, _ := strings.Cut(e.Subject, "/")
	label := sentenceCase(strings.ReplaceAll(strings.TrimSuffix(kind, "-of"), "-", " "))
	if id == "" {
		return link(label, auditSubjectPages[kind])
	}
	var detail struct {
		Name, Module string
		Node         string `json:"node_id"`
		Number       int64
	}
	json.Unmarshal(e.Detail, &detail) // all fields are optional
	v := link(id, auditSubjectPages[kind])
	switch kind {
	case "node", "registration", "machine", "machine-of", "power", "condition":
		v = mono(id)
		if e.SubjectName != "" {
			// The link leads to the timeline, which is the only page that a removed machine still has.
			v = link(e.SubjectName, href("/machines", id, "timeline"))
		}
	case "expected-machine":
		v = link(cmp.Or(e.SubjectName, id), "/enrollment/expected")
	case "disk":
		v = link(cmp.Or(e.SubjectName, api.ShortID(id)), href("/disks", id))
	case "boot-record":
		v = bootRecordLink(id)
	case "module", "image":
		v.Href = href("/"+kind+"s", id)
	case "placement":
		name := cmp.Or(detail.Name, e.SubjectName)
		if api.PlacementName(name, detail.Module, detail.Node) != name {
			name = display.PlacementTitle(name, detail.Module, detail.Node, nodeName(detail.Node))
		}
		v = placementLink(id, name)
	case "rollout":
		v = link(cmp.Or(detail.Module, api.ShortID(id)), href("/rollouts", id))
	case "blueprint":
		if detail.Number > 0 {
			v = number(detail.Number)
		}
	}
	return v.withDetail(label)
}

var auditActions = []*action{{
	ID:        "audit-entry",
	Label:     "View details",
	Operation: api.OpAudit,
	Build: func(r *request, d *dialog) error {
		d.Title = "Audit entry"
		d.Subject = r.query("seq")
		d.ReadOnly = true
		d.Wide = true
		seq, _ := strconv.ParseInt(d.Subject, 10, 64) // invalid text yields 0, which matches no entry
		// Fetch the entry as the first one after the preceding sequence number.
		before := strconv.FormatInt(max(seq, 1)-1, 10)
		found, err := r.api.Audit(r.ctx, api.AuditFilter{Paging: api.Paging{After: before, Limit: 1}})
		if err != nil {
			return err
		}
		if len(found.Items) == 0 || found.Items[0].Seq != seq {
			return api.Problemf(api.CodeNotFound, "the audit log has no such entry")
		}
		e := found.Items[0]
		detail, _ := json.MarshalIndent(e.Detail, "", "  ") // cannot fail: Detail was decoded from JSON
		d.Details = []component{
			newCard("", properties{
				{"Time", text(e.At.UTC().Format("2006-01-02 15:04:05.000 UTC"))},
				{"Action", mono(e.Action)},
				{"Subject", mono(e.Subject)},
				{"Actor", mono(e.Actor)},
				{"Hash", mono(e.Hash)},
				{"Previous hash", mono(e.PrevHash)},
			}),
			code{"Detail", string(detail)},
		}
		d.Command = command("audit", "ls", option("after", before), "--limit=1", "--output=json")
		return nil
	},
}, {
	ID:        "audit-verify",
	Label:     "Verify the chain",
	Operation: api.OpVerifyAudit,
	Build: func(r *request, d *dialog) error {
		saved := d.textarea(field{
			Name:  "checkpoint",
			Label: "Saved checkpoint",
			Help:  "Optional. The log must still contain its entry.",
		})
		d.Submit = "Verify"
		d.Command = command("audit", "verify")
		d.Text = "Each entry contains the hash of the one before it. " +
			"Verification reads the whole log and its archives, and detects entries that were changed, moved, added or removed."
		d.Run = func(ctx context.Context) error {
			v, err := r.api.VerifyAudit(ctx)
			if err != nil {
				return err
			}
			if v.OK && strings.TrimSpace(saved) != "" {
				if err := compareCheckpoint(ctx, r.api, saved, &v); err != nil {
					return err
				}
			}
			if !v.OK {
				d.Result = []component{notice{
					Tone:  display.Danger,
					Title: fmt.Sprint("The chain is broken at entry ", v.BrokenAt),
					Text:  sentence(v.Reason),
				}}
				return nil
			}
			d.Result = []component{
				notice{
					Tone:  display.Good,
					Title: "Verified " + api.Count(v.VerifiedTo, "entry", "entries"),
					Text: fmt.Sprint(v.ArchivedTo, " of them are archived. To prove the log without trusting this server, "+
						"save a checkpoint and use muster audit export."),
				},
				code{"Hash of the newest entry", v.Head},
			}
			return nil
		}
		return nil
	},
}, {
	ID:        "audit-checkpoint",
	Label:     "Get a checkpoint",
	Operation: api.OpAuditCheckpoint,
	Build: func(r *request, d *dialog) error {
		d.Title = "Signed checkpoint"
		d.ReadOnly = true
		d.Wide = true
		d.Command = command("audit", "checkpoint")
		d.Text = "Keep the checkpoint and the key where the administrators of muster cannot change them. " +
			"Later, they show whether the log was truncated or rewritten."
		c, err := r.api.AuditCheckpoint(r.ctx)
		d.Details = []component{code{"Checkpoint", c.Checkpoint}, code{"Public key", c.PublicKey}}
		return err
	},
}}

// compareCheckpoint checks that the audit log still has the entry that a checkpoint names, with the same
// hash. savedText is the checkpoint's text. If the entry is missing or differs, compareCheckpoint turns
// v, the result of verifying the log, into a failure.
func compareCheckpoint(ctx context.Context, log api.AuditService, savedText string, v *api.AuditVerdict) error {
	invalid := api.Invalid("checkpoint", "is not a checkpoint; paste the whole output of muster audit checkpoint")
	c, err := checkpoint.Parse(strings.ReplaceAll(strings.TrimSpace(savedText), "\r", "") + "\n")
	if err != nil {
		return invalid
	}
	if c.Seq == 0 {
		return invalid
	}
	found, err := log.Audit(ctx, api.AuditFilter{
		Paging:   api.Paging{After: api.AfterSeq(c.Seq - 1).After, Limit: 1},
		Archived: true,
	})
	if err != nil {
		return err
	}
	if len(found.Items) == 0 || found.Items[0].Hash != c.Hash {
		v.OK = false
		v.BrokenAt = c.Seq
		v.Reason = "the log lacks the checkpoint's entry: it was truncated, rewritten or restored from a backup"
	}
	return nil
}
