package audit

import (
	"cmp"
	"regexp"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/lifecycle"
)

// phrases has the words for each action that a machine's history shows. A key is an action, or
// TYPE.ACTION for one type of subject. {NAME} stands for a field of the detail. An action that
// an operator took is shown even if it has no phrase here.
var phrases = map[string]string{
	"register":            "asked to join",
	"redeem":              "joined with an enrollment token",
	"take_over":           "took over a node as its replacement",
	"supersede":           "replaced with other hardware",
	"announce":            "found on the boot network",
	"approve":             "approved",
	"approve_setup":       "setup approved",
	"setup_complete":      "setup finished",
	"setup_failed":        "setup failed",
	"cancel_setup":        "setup canceled",
	"void":                "setup approval withdrawn",
	"expire":              "setup timed out",
	"expire_key":          "approval expired",
	"expire_registration": "forgotten, because nobody approved it",
	"disable":             "disabled",
	"factory_reset":       "reset for a new setup",
	"delete":              "deleted",
	"readmit":             "readmitted",
	"hardware_changed":    "hardware changed",
	"accept_difference":   "hardware difference acknowledged: {differences}",
	"withdraw_acceptance": "acknowledgment of a hardware difference withdrawn: {differences}",
	"give_up_workloads":   "given up for a reboot or patch: {workloads}",
	"set_root_password":   "root password set",
	"clear_root_password": "root password cleared",
	"expunged_seen_on":    "seen running after its expunge",

	"confirm":           "entered service",
	"no_provision":      "cordoned",
	"quiesce":           "drain started",
	"quiesced":          "drained",
	"keep_drained":      "drain extended beyond its reboot or patch",
	"request":           "request accepted ({operation})",
	"resume":            "returned to service",
	"graceful_remove":   "removal started",
	"decommission_node": "removed from the fleet",
	"expunge":           "expunged",
	"fence":             "confirmed to be off",
	"override_budget":   "disruption budget overridden",
	"rename":            "renamed from {from} to {to}",
	"reservoir":         "reserved capacity changed",
	"note":              "note changed",
	"resource_given_up": "resource given up",
	"rekeyed":           "credentials replaced",
	"grant":             "account at {provider} granted",
	"revoke_grant":      "account at {provider} revoked",
	"outage_began":      "has stayed disconnected",
	"outage_ended":      "reconnected",
	"apply_failed":      "failed to apply {resources}",
	"reverted":          "reverted a change of {modules}",
	"pause_config":      "configuration paused",
	"resume_config":     "configuration resumed",
	"expire_pause":      "pause of its configuration timed out",
	"patched":           "package updates installed ({updates})",
	"agent_rolled_back": "agent update to {version} rolled back",

	ActionUnrequestedReboot: "rebooted without a request from muster",

	"boot-record.set":          "boot settings changed",
	"boot-record.decommission": "network boot disabled",
	"boot-record.reactivate":   "network boot enabled",
	"rescue_on":                "rescue mode turned on",
	"rescue_off":               "rescue mode turned off",
	"expire_rescue":            "rescue mode timed out",

	"confirm_bmc":          "BMC confirmed",
	"accept_bmc_identity":  "BMC identity {identity} accepted",
	"issue_bmc_account":    "BMC account {username} issued to its setup",
	"rotate_bmc_password":  "new BMC password requested",
	"order_bmc_password":   "asked to set a new BMC password",
	"bmc_password_changed": "BMC password changed",
	"bmc_account_failed":   "BMC account failed: {reason}",
	"bmc_account_removed":  "BMC account removed",
	"remove_bmc":           "BMC removed",
	"set_ownership":        "marked as {ownership}",
	"request_power":        "power {action} requested",
	"power_succeeded":      "power {action} done",
	"power_failed":         "power {action} failed ({error})",
	"open_serial_console":  "serial console opened",

	"request_burn_in":   "burn-in requested",
	"pass_burn_in":      "burn-in passed",
	"fail_burn_in":      "burn-in failed ({problem})",
	"interrupt_burn_in": "burn-in did not finish ({problem})",
	"expire_burn_in":    "burn-in did not finish ({problem})",
	"cancel_burn_in":    "burn-in canceled",
	"withdraw_burn_in":  "burn-in withdrawn ({problem})",

	"request_step":   "{run} requested",
	"begin_step":     "{run} began",
	"reboot_step":    "{run} rebooted the machine",
	"complete_step":  "{run} succeeded ({result})",
	"fail_step":      "{run} failed ({result})",
	"interrupt_step": "{run} was interrupted ({result})",
	"overdue_step":   "{run} exceeded its time limit",
	"cancel_step":    "{run} canceled",
	"abandon_step":   "{run} abandoned",
	"withdraw_step":  "{run} withdrawn ({result})",
	"expire_step":    "{run} withdrawn ({result})",

	"condition.raised":       "{severity} condition: {message}",
	"condition.cleared":      "condition ended: {message}",
	"condition.acknowledged": "condition {condition} acknowledged",

	"pool_degraded":     "pool degraded",
	"pool_recovered":    "pool recovered",
	"disk_failing":      "{disk} is failing",
	"disk_warning":      "{disk} has a warning",
	"disk_missing":      "{disk} is missing",
	"disk_returned":     "{disk} is back",
	"remove_disk":       "removal of {disk} started",
	"keep_disk":         "removal of {disk} canceled",
	"expunge_disk":      "{disk} expunged",
	"decommission_disk": "{disk} removed",
	"replace_disk":      "replacement of {disk} started",
	"disk_replaced":     "{disk} replaced",
	"approve_erasure":   "erasure of {disk} approved",
	"complete_erasure":  "{disk} erased",
	"fail_erasure":      "erasure of {disk} failed ({problem}), approved",
	"cancel_erasure":    "erasure of {disk} canceled",
	"abandon_erasure":   "erasure of {disk} abandoned",
	"withdraw_erasure":  "erasure of {disk} withdrawn ({problem})",
	"expire_erasure":    "erasure of {disk} timed out, approved",
}

func phraseOf(e api.AuditEntry) string {
	return cmp.Or(phrases[typeOf(e)+"."+e.Action], phrases[e.Action])
}

// ActionName returns an entry's action for a table that people read. Some actions are recorded under
// a name that operators do not know, such as "quiesce" for a drain. For these it returns a phrase instead.
func ActionName(e api.AuditEntry) string {
	switch typeOf(e) + "." + e.Action {
	case "blueprint.set_target":
		return "plan changed"
	case "node.confirm", "node.no_provision", "node.quiesce", "node.quiesced", "node.resume", "node.graceful_remove":
		return phraseOf(e)
	}
	return e.Action
}

var placeholder = regexp.MustCompile(`\{\w+\}`)

// rebootNames has the names that a history uses for the agent commands that reboot a machine.
var rebootNames = map[api.CommandKind]string{
	api.CommandRebootDrained: "reboot",
	api.CommandReboot:        "reboot without a drain",
}

// describe returns a phrase for what e records, and whether a machine's history shows e by default. c
// says who or what caused e; it affects only the second result.
func describe(e api.AuditEntry, c api.Cause) (phrase string, notable bool) {
	d := detailOf(e)
	verb := api.CommandKind(d.text("verb"))
	reboot := rebootNames[verb] // empty for other commands

	// The phrases of these actions depend on the entry's detail.
	switch {
	case e.Action == "rebooted" && verb == api.CommandReboot:
		return "rebooted without a drain", true
	case e.Action == "rebooted":
		return "rebooted", true
	case e.Action == "command" && reboot != "":
		return reboot + " started", true
	case e.Action == "command_void" && d["told"] == true: // the command had already been sent to the agent
		return "request to " + verb.Describe() + " dropped, which the agent may have carried out", true
	case e.Action == "command_void" && reboot == "":
		return "request to " + verb.Describe() + " canceled", c.By == e.Actor
	case e.Action == "command_void":
		return reboot + " canceled", true
	case e.Action == "begin_order":
		return "agent permitted to " + verb.Describe(), false
	case e.Action == "command":
		return "agent asked to " + verb.Describe(), c.By == e.Actor
	case e.Action == "label":
		return describeLabels(e, d), true
	case e.Action == "declare":
		return "configuration changed", c.By != ""
	case typeOf(e) == "boot-record" && e.Action == "set" && d["change"] == nil: // a rollout assigned the image
		image, _ := d["assigned_pi"].(map[string]any)
		return "image " + formatValue(image["name"]) + " assigned", true
	}

	// Other actions take their phrase from the table.
	phrase = placeholder.ReplaceAllStringFunc(phraseOf(e), func(field string) string {
		if field == "{disk}" {
			return diskName(e, d)
		}
		return d.text(strings.Trim(field, "{}"))
	})
	mayChangeRegistration := typeOf(e) == "registration" && lifecycle.MayExtend(e)
	notable = phrase != "" || isByOperator(e) || mayChangeRegistration
	switch e.Action {
	case "quiesce", "quiesced", "resume", "no_provision":
		notable = c.Rollout == "" // in a rollout, these actions are only steps of a reboot
	case "raised", "cleared": // hide the faults of disks and pools, which entries such as disk_failing cover
		notable = !strings.HasPrefix(d.text("condition"), string(api.SourceDisk)+"/")
	case "override_budget":
		notable = d.text("operation") != string(api.CommandReboot)
	case "read_logs", "issue_ticket", "close_serial_console", "adopt_disk", "machine_erasure_due":
		notable = false
	}
	return cmp.Or(phrase, strings.ReplaceAll(typeOf(e)+" "+e.Action, "_", " ")), notable
}

// diskName returns "disk" and the best name that entry e or its detail d has for the disk concerned.
func diskName(e api.AuditEntry, d detail) string {
	if typeOf(e) == "disk" {
		return "disk " + cmp.Or(e.SubjectName, d.text("serial"), api.ShortID(strings.TrimPrefix(e.Subject, "disk/")))
	}
	return strings.TrimSpace("disk " + cmp.Or(d.text("disk"), d.text("serial")))
}

func describeLabels(e api.AuditEntry, d detail) string {
	var parts []string
	if set := d.text("set"); set != "" {
		parts = append(parts, "label "+set+" set")
	}
	if removed := d.text("removed"); removed != "" {
		parts = append(parts, "label "+removed+" removed")
	}
	phrase := cmp.Or(strings.Join(parts, " and "), "labels changed")
	if typeOf(e) == "disk" {
		phrase += " on " + diskName(e, d)
	}
	return phrase
}

// historyRows returns the rows that one audit entry adds to a machine's history: one for each change of
// a module that it records, or else one for the entry itself. That single row is left out if describe
// finds the entry not notable, unless showAll is true.
func historyRows(e api.AuditEntry, showAll bool) (rows []api.HistoryEntry) {
	add := func(phrase string, c api.Cause) {
		if c.By != "" && endsRequest(e) {
			phrase += ", requested"
		}
		rows = append(rows, api.HistoryEntry{Seq: e.Seq, At: e.At, Action: e.Action, Text: Attribute(phrase, c), Cause: c})
	}
	for _, change := range moduleChanges(e) {
		add(change.phrase(), change.Cause)
	}
	c := CauseOf(e)
	if typeOf(e) == "condition" && e.Action != "acknowledged" {
		// An operator's action may have revealed the hardware fault, but did not cause it.
		c = api.Cause{}
	} else if c.By == e.Actor && isReport(e) {
		c.By = ""
	}
	if phrase, notable := describe(e, c); len(rows) == 0 && (notable || showAll) {
		add(phrase, c)
	}
	return rows
}

// endsRequest reports whether e records an outcome, such as a failed power action, that the person who
// made the request did not bring about. The history then says "requested by NAME" instead of "by NAME".
func endsRequest(e api.AuditEntry) bool {
	switch e.Action {
	case "power_failed", "pass_burn_in", "fail_burn_in", "interrupt_burn_in", "expire_burn_in":
		return true
	case "begin_step", "reboot_step", "complete_step", "fail_step", "interrupt_step", "overdue_step", "withdraw_step", "expire_step":
		return true
	case "command_void":
		d := detailOf(e)
		return d["told"] != true && rebootNames[api.CommandKind(d.text("verb"))] != ""
	}
	return false
}

// isReport reports whether e's actor only relayed what a machine did, and did not request it.
// For example, a booter's API key is the actor when a machine announces itself.
func isReport(e api.AuditEntry) bool {
	if isByOperator(e) {
		return false
	}
	if e.Action == "hardware_changed" || e.Action == "rekeyed" {
		return true
	}
	info, isEvent := lifecycle.Lookup(api.Event(e.Action))
	return isEvent && info.By != lifecycle.Operator
}

// History turns the audit entries of a machine, newest first, into its history. periods lists the
// states that the machine's registration went through.
//
// Unless showAll is true, History leaves out internal steps, the request for a reboot or power action
// whose result is shown, and the duplicates that one change causes when it is recorded for several
// subjects.
func History(entries []api.AuditEntry, periods []api.Period, showAll bool) []api.HistoryEntry {
	history := []api.HistoryEntry{}
	finished := map[string]bool{} // reboots and power actions whose result was seen, but not yet their request
	var previous api.AuditEntry   // the last entry that was added to the history
	for _, e := range entries {
		rows := historyRows(e, showAll)
		if len(rows) == 0 {
			continue
		}

		// Mark the row if the entry began a new state of the registration.
		isInternalStep := typeOf(e) == "registration" && phraseOf(e) == "" && rows[0].By == ""
		if i := slices.IndexFunc(periods, func(p api.Period) bool { return p.Seq == e.Seq }); i >= 0 {
			rows[0].State, rows[0].Until = cmp.Or(string(periods[i].State), "deleted"), periods[i].Until
		} else if isInternalStep && !showAll {
			continue // a step such as a refresh is of interest only when it changes the state
		}

		d := detailOf(e)
		// Match requests with their results, which come first because the entries are newest first. A
		// reboot is identified by its verb, and a power action by its operation ID.
		work := d.text("verb") + d.text("operation_id")
		isRedundant := false
		switch e.Action {
		case "rebooted", "power_succeeded", "power_failed":
			finished[work] = true
		case "command", "request_power":
			isRedundant = finished[work]
			finished[work] = false
		default:
			repeatsText := len(history) > 0 && history[len(history)-1].Text == rows[0].Text
			isSameChange := e.At.Equal(previous.At) && e.Subject != previous.Subject
			isRedundant = repeatsText && isSameChange && rows[0].State == ""
		}
		if showAll || !isRedundant {
			history = append(history, rows...)
			previous = e
		}
	}
	return history
}

// StateNote names the registration state that began with a history row, and says how long the state
// lasted. It returns "" if the row began no state.
func StateNote(e api.HistoryEntry) string {
	state := strings.ReplaceAll(e.State, "_", " ")
	switch {
	case e.State == "":
		return ""
	case e.Until == nil:
		return "state since then: " + state
	}
	return "state for the next " + display.ShortDuration(e.Until.Sub(e.At)) + ": " + state
}
