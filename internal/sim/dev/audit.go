package dev

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/hex"
	"encoding/json"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/sys/ctxtime"
)

// randomHex returns 16 random bytes in hexadecimal.
func randomHex() (string, error) {
	b := make([]byte, 16)
	_, err := rand.Read(b)
	return hex.EncodeToString(b), err
}

// watchAudit emits each new audit entry as an event. If Config.Auto is set, it also
// approves every pending setup.
func (d *Dev) watchAudit(ctx context.Context) {
	fleet := d.adminSession()

	// Start after the newest entry, so that the entries of earlier runs are not shown again.
	var filter api.AuditFilter
	newest, _ := fleet.Audit(ctx, api.AuditFilter{NewestFirst: true, Paging: api.Paging{Limit: 1}})
	for _, e := range newest.Items {
		filter.Paging = api.AfterSeq(e.Seq)
	}

	attempts := map[string]int{}
	for ctx.Err() == nil {
		if d.cfg.Auto {
			d.approveSetups(ctx, fleet, attempts, func(string) bool { return true })
		}
		filter.Wait = 25 * time.Second
		entries, err := api.All(ctx, fleet.Audit, filter)
		if err != nil {
			if ctxtime.Sleep(ctx, time.Second) != nil {
				return
			}
			continue
		}
		for _, e := range entries {
			filter.Paging = api.AfterSeq(e.Seq)
			d.emitEvent(d.auditEvent(e))
		}
	}
}

// auditMessages describes audit actions; other actions are shown verbatim. {actor}
// expands to the entry's actor, and other placeholders to fields of its detail.
var auditMessages = map[string]string{
	"admit":          "admitted by the boot policy with address {address}",
	"sight":          "seen by the booter",
	"announce":       "announcement recorded, serial {serial}",
	"survey":         "disks recorded; setup can be approved",
	"approve_setup":  "setup approved by {actor}",
	"take":           "booter fetched the sealed setup bundle",
	"permit_write":   "permitted to write to its disks",
	"permit_reboot":  "permitted to reboot",
	"setup_complete": "setup verified: registration approved, boot record enrolled, node created",
	"setup_failed":   "setup failed: {reason}",
	"void":           "setup canceled: {reason}",
	"expire":         "setup timed out: {reason}",
	"refresh":        "authenticated with its agent key",
	"session_lost":   "disconnected from the boot bus",
	"reconnected":    "reconnected to the boot bus during setup",
	"confirm":        "node is now {to}",
	"disable":        "disabled by {actor}",
	"delete":         "deleted by {actor}",
	"decommission":   "boot record decommissioned by {actor}",
	"reactivate":     "boot record reactivated by {actor}",
}

// auditEvent converts an audit entry to an Event.
func (d *Dev) auditEvent(e api.AuditEntry) Event {
	name, text := DescribeAudit(e, d.names)
	return Event{At: e.At, Machine: name, Stage: StageControl, Text: text}
}

// DescribeAudit returns the name of the machine that e concerns, if any, and a
// description of e. names maps UUIDs and MAC addresses to machine names.
func DescribeAudit(e api.AuditEntry, names map[string]string) (name, text string) {
	var detail map[string]any
	_ = json.Unmarshal(e.Detail, &detail) // the detail is optional
	replacements := []string{"{actor}", e.Actor}
	for k, v := range detail {
		if s, ok := v.(string); ok {
			replacements = append(replacements, "{"+k+"}", s)
		}
	}
	_, key, _ := strings.Cut(e.Subject, "/")
	name = names[key]
	if name == "" {
		uuid, _ := detail["server_uuid"].(string)
		name = names[uuid]
	}
	message, known := auditMessages[e.Action]
	if !known || name == "" {
		message = e.Subject + " " + e.Action + " by {actor}"
	}
	return name, strings.NewReplacer(replacements...).Replace(message)
}

// maxApprovals limits automatic approvals per machine. A setup that keeps failing needs
// an operator.
const maxApprovals = 3

// approveSetups approves the pending setups of the selected machines as an operator
// would: it fetches the plan and confirms the serial number. The map attempts counts the
// approvals tried for each server UUID across calls. A machine is skipped after maxApprovals of them.
func (d *Dev) approveSetups(ctx context.Context, f api.Fleet, attempts map[string]int, selected func(name string) bool) {
	registrations, err := api.All(ctx, f.Registrations, api.RegistrationFilter{State: api.AwaitingSetup})
	if err != nil {
		return
	}
	for _, r := range registrations {
		name := d.names[r.ServerUUID]
		if r.SurveyedAt == nil || attempts[r.ServerUUID] >= maxApprovals || !selected(name) {
			continue
		}
		req := api.SetupRequest{Hostname: name, Exclude: d.demo.spareDisks(name)}
		attempts[r.ServerUUID]++
		plan, err := f.PlanSetup(ctx, r.ServerUUID, req)
		if err == nil {
			approval := api.SetupApproval{SetupRequest: req, Plan: plan.Digest, Confirm: cmp.Or(plan.Serial, plan.ServerUUID)}
			_, err = f.ApproveSetup(ctx, r.ServerUUID, approval)
		}
		if err != nil && ctx.Err() == nil {
			d.emitEvent(Event{time.Now(), name, StageControl, "cannot approve setup: " + err.Error()})
		}
	}
}
