package resource

import (
	"regexp"
	"slices"
	"strings"
	"time"
)

// An Outcome is the result of applying one resource or a whole declaration.
type Outcome string

// The outcomes, from best to worst.
const (
	OutcomeOK      Outcome = "ok"      // already matched the declaration
	OutcomeChanged Outcome = "changed" // changed to match the declaration
	OutcomeKept    Outcome = "kept"    // differs, but the agent is not allowed to change it
	OutcomeUnknown Outcome = "unknown" // could not be determined, or was skipped
	OutcomeFailed  Outcome = "failed"
)

var outcomes = []Outcome{OutcomeOK, OutcomeChanged, OutcomeKept, OutcomeUnknown, OutcomeFailed}

// Worst returns the worst of the outcomes, or OutcomeOK if there are none. An
// unrecognized outcome from a newer agent counts as OutcomeUnknown.
func Worst(all ...Outcome) Outcome {
	worst := 0
	for _, o := range all {
		i := slices.Index(outcomes, o)
		if i < 0 {
			i = slices.Index(outcomes, OutcomeUnknown)
		}
		worst = max(worst, i)
	}
	return outcomes[worst]
}

// A LineAction is what an agent did to a resource. The values are part of the protocol.
type LineAction string

const (
	LineCreated     LineAction = "created"
	LineUpdated     LineAction = "updated"
	LineDeleted     LineAction = "deleted"
	LineAdopted     LineAction = "adopted"
	LineRemoved     LineAction = "removed"
	LineRestored    LineAction = "restored"
	LineStopped     LineAction = "stopped"
	LineUnmounted   LineAction = "unmounted"
	LineForgotten   LineAction = "forgotten"
	LineRestarted   LineAction = "restarted"
	LineReloaded    LineAction = "reloaded"
	LineMounted     LineAction = "mounted"
	LineStarted     LineAction = "started"
	LineRan         LineAction = "ran"
	LinePutIntoPool LineAction = "put into the pool"
	LineTakenOut    LineAction = "taken out"
	LineTakenBack   LineAction = "taken back"
)

// A Line is the result of applying one resource.
type Line struct {
	Ref     Ref     `json:"ref"`
	Outcome Outcome `json:"outcome"`
	// Action is empty if the agent did nothing.
	Action LineAction `json:"did,omitempty"`
	Reason string     `json:"reason,omitempty"`
	// Differences lists the fields that were changed, or would be in a dry run.
	// Contents appear as hashes.
	Differences []Difference `json:"differences,omitempty"`
	// Crashed marks a failed service or container that stopped by itself. A crash does not count as a failure
	// to apply the declaration, so it blocks no other resource, and causes a revert only in a confirm period.
	Crashed bool `json:"crashed,omitempty"`
	// AwaitsRuntimeRestart marks a crashed container that only a restart of Docker can repair. The agent does that
	// when a declaration restarts all the placements with containers; see Workload.Restart.
	AwaitsRuntimeRestart bool `json:"awaits_runtime_restart,omitempty"`
	// Locked marks an encrypted disk that is waiting for its key, and the resources that depend on
	// that disk. Their outcome is OutcomeUnknown.
	Locked bool `json:"locked,omitempty"`
	// InProgress marks a resource that the apply has not finished with: a job is reading or changing it,
	// or it waits for one. Its outcome is OutcomeUnknown, or that of the last apply if it still holds.
	InProgress bool `json:"in_progress,omitempty"`
	// JobSince is when the resource's own job began, by the node's clock. It is nil if there is none.
	JobSince *time.Time `json:"job_since,omitempty"`
	// Drift means that the resource matched its declaration and was then changed
	// outside muster.
	Drift bool `json:"drift,omitempty"`
	// RecurringDrift means that the agent has recently had to correct drift of the resource more than once.
	RecurringDrift bool `json:"fought,omitempty"`
	// Paused marks a resource that differs from its declaration, and is kept as it is because the node's
	// configuration is paused. Drift is also set if the declaration has not changed since it was applied.
	Paused bool `json:"paused,omitempty"`
	// Withheld marks a user whose declared account, SSH key or group membership the agent has left
	// out, because a later change revoked that access.
	Withheld bool `json:"withheld,omitempty"`
	// CanGiveUp marks a resource that the agent could not remove, or whose stop it cannot confirm.
	// The agent keeps trying until an operator tells it to forget the resource, with ResolveForget.
	CanGiveUp bool `json:"can_give_up,omitempty"`
	// Deferred marks a resource that a retiring agent removes only after this report, because
	// the removal may cut the machine off from the control plane.
	Deferred bool `json:"deferred,omitempty"`
	// Log holds the last log lines of a failed service or container. The control plane
	// returns it only with a node's newest report, and only to callers that may read logs.
	Log []string `json:"log,omitempty"`
}

// Released reports whether the line records that the agent no longer owns the resource.
func (l Line) Released() bool {
	releases := []LineAction{LineRemoved, LineStopped, LineRestored, LineUnmounted, LineForgotten}
	return l.Outcome != OutcomeUnknown && slices.Contains(releases, l.Action)
}

// IsPending reports whether the resource has no result yet, because the apply has not finished with it.
func (l Line) IsPending() bool { return l.InProgress && l.Outcome == OutcomeUnknown && !l.Locked }

// RetryCommand returns the command, without "muster", that makes a node's agent retry the changes
// that it has reverted, and start its count of recurring drift over.
func RetryCommand(node string) string { return "machine config report " + node + " --now" }

// GiveUpCommand returns the command, without "muster", that makes a node's agent forget a resource
// that it cannot remove (see Line.CanGiveUp). The argument ref comes from an untrusted node, so it
// is quoted for a shell if necessary.
func GiveUpCommand(node string, ref Ref) string {
	word := string(ref)
	if !shellSafeWord.MatchString(word) {
		word = "'" + strings.ReplaceAll(word, "'", `'\''`) + "'"
	}
	return "machine config resolve " + node + " " + word + " " + string(ResolveForget)
}

var shellSafeWord = regexp.MustCompile(`^\w[\w:/.@+-]*$`)

// DeclarationRef is the Ref of the report line that explains why a declaration was not
// applied, or was applied only in part.
const DeclarationRef Ref = "declaration"

// TriggerRevert is the trigger of the report for the apply that reverts changes
// because they failed or cut the machine off from the control plane.
const TriggerRevert = "revert"

// Values of Report.Trigger for the reports that answer a command from the control
// plane.
const (
	TriggerRequested = "asked"
	TriggerRetire    = "retire"
)

// A Report is the result of applying a declaration once.
type Report struct {
	Generation int64     `json:"generation"`
	Trigger    string    `json:"trigger"` // start, declaration, timer, reconnect, local, revert, patch
	Started    time.Time `json:"started"`
	Finished   time.Time `json:"finished"`
	Version    string    `json:"version"` // version of the running agent, which may differ from the installed one
	Outcome    Outcome   `json:"outcome"`
	Lines      []Line    `json:"lines,omitempty"`
	// Reverts lists the changes in the declaration that the agent has undone, and that are therefore
	// not in effect. Each stays listed until the control plane changes that part of the declaration again.
	Reverts []Revert `json:"reverts,omitempty"`
	// AgentRollback is set while the previous version of the agent runs because an update failed.
	AgentRollback *AgentRollback `json:"agent_rollback,omitempty"`
	// Restarting is set if another version of the agent is installed and has not started yet.
	Restarting bool `json:"restarting,omitempty"`
}

// An AgentRollback describes a failed update of the agent. The node went back to the last version
// of the agent that had connected to the control plane.
type AgentRollback struct {
	Version string    `json:"version,omitempty"` // of the failed update; empty if that did not come from a package
	Reason  string    `json:"reason"`
	At      time.Time `json:"at"` // by the node's clock
}

// String describes the rollback and how to end it.
func (b AgentRollback) String() string {
	update := "an update of muster-host"
	if b.Version != "" {
		update = "muster-host " + b.Version
	}
	return update + " was rolled back on " + b.At.UTC().Format(time.DateTime) + " UTC: " + b.Reason + "; install or declare another version"
}

// CountOutcomes counts the lines by outcome.
func (r Report) CountOutcomes() map[Outcome]int {
	n := map[Outcome]int{}
	for _, l := range r.Lines {
		n[l.Outcome]++
	}
	return n
}

// InProgress reports whether the apply has not finished, so that the agent will report on it again.
func (r Report) InProgress() bool {
	return slices.ContainsFunc(r.Lines, func(l Line) bool { return l.InProgress })
}

// OutcomeSoFar returns the outcome of the apply, without the resources that have no result yet.
func (r Report) OutcomeSoFar() Outcome {
	if r.Outcome != OutcomeUnknown || !r.InProgress() {
		return r.Outcome
	}
	worst := OutcomeOK
	for _, l := range r.Lines {
		if !l.IsPending() {
			worst = Worst(worst, l.Outcome)
		}
	}
	return worst
}

// HasJob reports whether a job is running for a resource of one of the given kinds.
func (r Report) HasJob(kinds ...Kind) bool {
	return slices.ContainsFunc(r.Lines, func(l Line) bool { return l.JobSince != nil && slices.Contains(kinds, l.Ref.Kind()) })
}

// Merge merges the reports of two consecutive applies. It returns the later report, next. Where
// the later apply found a resource already correct and did nothing, but the earlier apply acted on
// it, the result has the line from r instead, so that the action is still reported.
func (r Report) Merge(next Report) Report {
	next.Started, next.Lines = r.Started, slices.Clone(next.Lines)
	for _, l := range r.Lines {
		if l.Action == "" {
			continue
		}
		if later := next.lineFor(l.Ref); later.Outcome == OutcomeOK && later.Action == "" {
			l.InProgress, l.JobSince = later.InProgress, later.JobSince
			*later = l
			next.Outcome = Worst(next.Outcome, l.Outcome)
		}
	}
	return next
}

// Fail marks a resource as failed, replacing its line.
func (r *Report) Fail(ref Ref, reason string) {
	*r.lineFor(ref) = Line{Ref: ref, Outcome: OutcomeFailed, Reason: reason}
	r.Outcome = OutcomeFailed
}

// Note adds a reason to the line of a resource, and returns that line.
func (r *Report) Note(ref Ref, reason string) *Line {
	l := r.lineFor(ref)
	l.AddReason(reason)
	return l
}

// AddReason appends reason to l.Reason, after a semicolon if l already has a reason.
func (l *Line) AddReason(reason string) {
	if l.Reason != "" {
		reason = l.Reason + "; " + reason
	}
	l.Reason = reason
}

// lineFor returns the line for ref, adding an ok line if there is none.
func (r *Report) lineFor(ref Ref) *Line {
	i := slices.IndexFunc(r.Lines, func(l Line) bool { return l.Ref == ref })
	if i < 0 {
		i = len(r.Lines)
		r.Lines = append(r.Lines, Line{Ref: ref, Outcome: OutcomeOK})
	}
	return &r.Lines[i]
}
