package console

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/proto/checkpoint"
)

func auditTone(e api.AuditEntry) display.Severity {
	for _, word := range []string{"fail", "refused", "unhealthy", "overdue", "expunge", "conflict", "halt", "disconnected", "degraded", "placement_lost", "missing", "reverted"} {
		if strings.Contains(e.Action, word) {
			return display.Danger
		}
	}
	if strings.HasPrefix(e.Actor, "operator:") {
		return display.Busy
	}
	return display.Neutral
}

// auditSummary returns the first few short fields of an entry's detail as one line.
func auditSummary(e api.AuditEntry) string {
	const maxFields, maxValueBytes = 4, 200
	var detail map[string]any
	d := json.NewDecoder(bytes.NewReader(e.Detail))
	d.UseNumber()
	d.Decode(&detail) // anything but an object has no summary
	var parts []string
	if from, to := formatDetail(detail["from"]), formatDetail(detail["to"]); from != "" && to != "" && len(from+to) <= maxValueBytes {
		parts = append(parts, strings.ReplaceAll(from+" → "+to, "_", " "))
		delete(detail, "from")
		delete(detail, "to")
	}
	if api.IsRefusalSubject(e.Subject) && detail["reason"] != nil {
		count, _ := strconv.ParseInt(formatDetail(detail["count"]), 10, 64)
		return joinNonEmpty(formatDetail(detail["reason"]), formatDetail(detail["claimed"]), api.Times(count)+" from "+formatDetail(detail["source"]))
	}
	delete(detail, "source") // every request has one
	for _, name := range sortedKeys(detail) {
		v := formatDetail(detail[name])
		isDigest := len(v) >= 32 && !strings.Contains(v, " ")
		if v != "" && !isDigest && len(v) <= maxValueBytes && len(parts) < maxFields {
			parts = append(parts, strings.ReplaceAll(name, "_", " ")+": "+v)
		}
	}
	return joinNonEmpty(parts...)
}

// formatDetail returns a decoded JSON value without punctuation, or "" for false and null.
func formatDetail(v any) string {
	var parts []string
	switch v := v.(type) {
	case []any:
		for _, item := range v {
			parts = append(parts, formatDetail(item))
		}
	case map[string]any:
		for _, name := range sortedKeys(v) {
			parts = append(parts, name+"="+formatDetail(v[name]))
		}
	default:
		if v != nil && v != false {
			return fmt.Sprint(v)
		}
	}
	return strings.Join(parts, ", ")
}

func auditPage(r *request) (*page, error) {
	// Naming the subjects takes a request each, and rows should not move while they are read.
	p := &page{Title: "Audit log", Static: true, Buttons: []button{linkButton("Recovery", "/audit/recovery"), r.button("audit-checkpoint"), r.button("audit-verify")}}
	p.add(r.filters(
		field{Name: "kind", Label: "Type", Placeholder: "Type, such as node.quiesce or request.refused"},
		field{Name: "actor", Label: "Actor", Placeholder: "Actor, such as admin or system"},
		field{Name: "subject", Label: "Subject", Placeholder: "Subject, such as web1 or module/web"}))
	entries, err := r.api.Audit(r.ctx, api.AuditFilter{Paging: r.paging(), NewestFirst: true, Kind: r.query("kind"), Actor: r.query("actor"), Subject: r.query("subject")})
	if err != nil {
		return p, err
	}
	t := newTable(r.emptyUnlessFiltered(empty{Title: "The audit log is empty"}, "kind", "actor", "subject"), "Time (UTC)", "Action", "Subject", "Actor")
	names := auditNames{r, map[string]value{}}
	for _, e := range entries.Items {
		seq := strconv.FormatInt(e.Seq, 10)
		t.add(seq, text(e.At.UTC().Format(time.DateTime)), text(stateLabel(e.Action)).withDetail(auditSummary(e)), names.subject(e), names.actor(e)).withMenu(
			r.button("audit-entry", "seq", seq),
			linkButton("Show only this subject", r.changeQuery("subject", e.Subject)),
			linkButton("Show only this actor", r.changeQuery("actor", e.Actor)))
	}
	return p.add(newCard("", t.paginate(r, entries.Next))), nil
}

// historyOf returns a subject's audit entries, newest first. The API refuses a subject that has none.
func historyOf(r *request, subject string, paging api.Paging) (api.Page[api.AuditEntry], error) {
	entries, err := r.api.Audit(r.ctx, api.AuditFilter{Paging: paging, Subject: subject, NewestFirst: true})
	if p, ok := errors.AsType[*api.Problem](err); ok && len(p.Errors) == 1 && p.Errors[0].Field == "subject" {
		err = nil
	}
	return entries, err
}

// historyCard shows the newest audit entries of a subject that belongs to a node.
func historyCard(r *request, subject, nodeID string) (card, error) {
	const maxEntries = 8
	entries, err := historyOf(r, subject, api.Paging{Limit: maxEntries})
	var list steps
	for _, e := range entries.Items {
		list = append(list, step{Tone: auditTone(e), Title: text(stateLabel(e.Action)), Aside: at(e.At).withDetail(auditActor(e, nodeID))})
	}
	c := card{Title: "History", More: link("Audit log", withQuery("/audit", "subject", subject)), Body: []component{list}}
	if len(list) == 0 {
		c.Body = []component{paragraph("No changes have been recorded, or they have been archived.")}
	}
	return c, err
}

// auditActor names who made a change, without repeating the ID of the node that is shown.
func auditActor(e api.AuditEntry, nodeID string) string {
	if e.Actor == "node:"+nodeID {
		return "its agent"
	}
	return strings.Replace(actorName(e.Actor), ":", " ", 1)
}

// auditNames turns the IDs in audit entries into names and links.
type auditNames struct {
	r     *request
	found map[string]value
}

func (n auditNames) actor(e api.AuditEntry) value {
	switch kind, id, _ := strings.Cut(e.Actor, ":"); kind {
	case "node":
		return n.lookUp(kind, id).withDetail("Agent")
	case "key":
		return mono(id).linkedTo(withQuery("/access/keys", "search", id)).withDetail("API key")
	}
	return text(actorName(e.Actor))
}

// auditSubjectPages maps a type of subject to the page that lists such objects.
var auditSubjectPages = map[string]string{
	"boot-policy": "/boot/policy", "booter": "/boot/booters", "budget": "/rollouts/budget", "claim": "/placements/claims", "firmware": "/disks/firmware",
	"enrollment-token": "/enrollment/tokens", "window": "/enrollment", "shared-identity": "/enrollment/shared", "blueprint": "/plans/blueprints",
	"key": "/access/keys", "operator": "/access/operators", "provider": "/access/providers", "secret": "/access/secrets",
}

func (n auditNames) subject(e api.AuditEntry) value {
	kind, id, _ := strings.Cut(e.Subject, "/")
	label := sentenceCase(strings.ReplaceAll(strings.TrimSuffix(kind, "-of"), "-", " "))
	if id == "" {
		return link(label, auditSubjectPages[kind])
	}
	var detail struct {
		Name, Module string
		Number       int64
	}
	json.Unmarshal(e.Detail, &detail) // all fields are optional
	v := link(id, auditSubjectPages[kind])
	switch kind {
	case "node", "registration", "machine", "machine-of", "expected-machine", "power", "disk":
		v = n.lookUp(kind, id)
	case "boot-record":
		v = bootRecordLink(id)
	case "module", "image":
		v.Href = href("/"+kind+"s", id)
	case "placement":
		v = placementLink(id, detail.Name)
	case "rollout":
		v = link(cmp.Or(detail.Module, api.ShortID(id)), href("/rollouts", id))
	case "blueprint":
		if detail.Number > 0 {
			v = blueprintLink(detail.Number)
		}
	}
	return v.withDetail(label)
}

// lookUp links to a disk or machine. For one that no longer exists, it returns the ID.
func (n auditNames) lookUp(kind, id string) value {
	if v, ok := n.found[id]; ok {
		return v
	}
	v := mono(id)
	if kind == "disk" {
		if k, err := findDisk(n.r, id); err == nil {
			v = diskLink(k)
		}
	} else if m, err := n.r.api.MachineView(n.r.ctx, id); err == nil {
		v = link(m.Name, href("/machines", m.ID))
	}
	n.found[id] = v
	return v
}

var auditActions = []*action{{
	ID: "audit-entry", Label: "View details", Permission: api.ActAuditRead,
	Build: func(r *request, d *dialog) error {
		d.Title, d.Subject, d.ReadOnly, d.Wide = "Audit entry", r.query("seq"), true, true
		seq, _ := strconv.ParseInt(d.Subject, 10, 64) // no entry has the number 0
		before := strconv.FormatInt(max(seq, 1)-1, 10)
		found, err := r.api.Audit(r.ctx, api.AuditFilter{Paging: api.Paging{After: before, Limit: 1}})
		if len(found.Items) == 0 || found.Items[0].Seq != seq {
			return cmp.Or[error](err, api.Problemf(api.CodeNotFound, "the audit log has no such entry"))
		}
		e := found.Items[0]
		detail, _ := json.MarshalIndent(e.Detail, "", "  ") // it was decoded from JSON
		d.Details = []component{
			newCard("", properties{{"Time", text(e.At.UTC().Format("2006-01-02 15:04:05.000 UTC"))}, {"Action", mono(e.Action)}, {"Subject", mono(e.Subject)}, {"Actor", mono(e.Actor)},
				{"Hash", mono(e.Hash)}, {"Previous hash", mono(e.PrevHash)}}),
			code{"Detail", string(detail)},
		}
		d.Command = command("audit", "ls", option("after", before), "--limit=1", "--output=json")
		return nil
	},
}, {
	ID: "audit-verify", Label: "Verify the chain", Permission: api.ActAuditRead, FleetWide: true,
	Build: func(r *request, d *dialog) error {
		saved := d.textarea(field{Name: "checkpoint", Label: "Saved checkpoint", Help: "Optional. The log must still contain its entry."})
		d.Submit, d.Command = "Verify", command("audit", "verify")
		d.Text = "Each entry contains the hash of the one before it. Verification reads the whole log and its archives, and detects entries that were changed, moved, added or removed."
		d.Run = func(ctx context.Context) error {
			v, err := r.api.VerifyAudit(ctx)
			if err == nil && v.OK && strings.TrimSpace(saved) != "" {
				err = compareCheckpoint(ctx, r.api, saved, &v)
			}
			if !v.OK {
				d.Result = []component{notice{Tone: display.Danger, Title: fmt.Sprint("The chain is broken at entry ", v.BrokenAt), Text: sentence(v.Reason)}}
				return err
			}
			d.Result = []component{
				notice{Tone: display.Good, Title: "Verified " + api.Count(v.VerifiedTo, "entry", "entries"), Text: fmt.Sprint(v.ArchivedTo, " of them are archived. To prove the log without trusting this server, save a checkpoint and use muster audit export.")},
				code{"Hash of the newest entry", v.Head},
			}
			return err
		}
		return nil
	},
}, {
	ID: "audit-checkpoint", Label: "Get a checkpoint", Permission: api.ActAuditRead, FleetWide: true,
	Build: func(r *request, d *dialog) error {
		d.Title, d.ReadOnly, d.Wide, d.Command = "Signed checkpoint", true, true, command("audit", "checkpoint")
		d.Text = "Keep the checkpoint and the key where the administrators of muster cannot change them. Later, they show whether the log was truncated or rewritten."
		c, err := r.api.AuditCheckpoint(r.ctx)
		d.Details = []component{code{"Checkpoint", c.Checkpoint}, code{"Public key", c.PublicKey}}
		return err
	},
}}

// compareCheckpoint marks a verified log as broken if it lacks the entry of a saved checkpoint.
func compareCheckpoint(ctx context.Context, log api.AuditService, saved string, v *api.AuditVerdict) error {
	c, err := checkpoint.Parse(strings.ReplaceAll(strings.TrimSpace(saved), "\r", "") + "\n")
	if err != nil || c.Seq == 0 {
		return api.Invalid("checkpoint", "is not a checkpoint; paste the whole output of muster audit checkpoint")
	}
	found, err := log.Audit(ctx, api.AuditFilter{Paging: api.Paging{After: api.AfterSeq(c.Seq - 1).After, Limit: 1}, Archived: true})
	if len(found.Items) == 0 || found.Items[0].Hash != c.Hash {
		v.OK, v.BrokenAt, v.Reason = false, c.Seq, "the log lacks the checkpoint's entry: it was truncated, rewritten or restored from a backup"
	}
	return err
}
