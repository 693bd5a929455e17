package booter

import (
	"cmp"
	"fmt"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/toolout"
	"muster.internal/internal/proto/setup"
)

// An action is the next step for one machine's install.
type action int

const (
	actWait   action = iota // do nothing for now
	actTake                 // fetch the credential bundle from the control plane
	actSend                 // send the setup script to the machine
	actFail                 // record a failure with the given reason
	actReport               // report the outcome to the control plane
	actForget               // delete the journal entry
)

var actionNames = [...]string{"wait", "take", "send", "fail", "report", "forget"}

func (a action) String() string { return actionNames[a] }

// installState holds all inputs of decideAction.
type installState struct {
	entry     *entry       // the install's progress as the booter's journal records it, or nil
	install   *api.Install // the install that the control plane requests, or nil
	fresh     bool         // the booter's copy of the requested installs (Directory) is at least as new as entry
	alive     bool         // the machine's connection for which the install was approved is still open on this booter
	hasBundle bool         // the credential bundle of the entry's setup attempt is in memory
	staging   bool         // the install's cloud image cannot be served yet
	seq       int64        // change feed position of the Directory
	now       time.Time
}

// Failure reasons shown to operators. Each states whether anything ran on the machine.
const (
	reasonNothingRan = "the connection to the machine ended, or the booter restarted, before the script was sent; nothing was run on the machine"
	reasonLost       = "the connection to the machine ended before the script reached it; nothing was run on the machine"
)

// reportedTTL limits how long an install stays in the journal after its outcome was reported to the
// control plane. Normally it is deleted sooner, when the control plane stops requesting the install.
const reportedTTL = time.Hour

// decideAction returns the next action for an install, and the reason if it is actFail.
// All of the installer's decisions are made here.
//
// The script of a setup attempt is sent at most once, even if the booter restarts. It is sent only
// while the journal entry is at stepTaken, and only by the process that holds the credential bundle
// in memory. It is also sent only over the machine's connection for which the install was approved,
// and that connection ends with the process.
func decideAction(s installState) (action, string) {
	e, requested := s.entry, s.install
	if e == nil {
		switch {
		case requested == nil || requested.Taken || !s.alive:
			return actWait, "" // another booter has the credential bundle, or the machine is not connected here
		case s.staging:
			return actWait, ""
		}
		return actTake, ""
	}

	// The journal's attempt is over if the control plane no longer requests it, or requests a later
	// attempt. A missing request counts only if s.fresh is set, because otherwise the booter's copy of
	// the requests may be too old to contain it.
	over := s.fresh
	if requested != nil {
		over = requested.Attempt > e.Attempt
	}
	switch e.Step {
	case stepReported:
		if over || s.now.Sub(e.At) > reportedTTL {
			return actForget, ""
		}
		return actWait, ""
	case stepOutcome:
		return actReport, ""
	}
	if over { // the setup expired, was canceled, or was completed by the machine's own report
		return actForget, ""
	}
	switch e.Step {
	case stepTaking:
		if s.alive { // this process failed to fetch the bundle, or lost the response, so it tries again
			return actTake, ""
		}
		return actFail, reasonNothingRan
	case stepTaken:
		if s.alive && s.hasBundle {
			return actSend, ""
		}
		return actFail, reasonNothingRan
	}
	// The script was sent, and its reply has not arrived. If it never does, the control plane ends the setup.
	return actWait, ""
}

// maxLog is the size limit of a script's stored output, in bytes.
const maxLog = 16 << 10

// parseOutcome interprets the reply to a setup script. The script has succeeded only if it printed
// its success line (see setup.Sentinel) with the given attempt number, whatever its exit status.
func parseOutcome(attempt int64, r busReply) (o api.SetupOutcome, success bool) {
	if r.lost {
		return api.SetupOutcome{Attempt: attempt, Reason: reasonLost}, false
	}
	o = api.SetupOutcome{
		Attempt: attempt,
		Log:     scriptLog(r),
		Stdout:  withoutProof(r.Stdout, maxStream),
		Stderr:  withoutProof(r.Stderr, maxStream),
	}
	reportedAttempt, proof, hasSentinel := setup.ParseSentinel(r.Stdout)
	if hasSentinel && reportedAttempt == attempt {
		o.Proof = proof
		return o, true
	}
	if reason, ok := setup.ParseFailure(r.Stdout); ok {
		o.Reason = reason
	} else if reason, ok := setup.ParseFailure(r.Stderr); ok {
		o.Reason = reason
	} else if hasSentinel {
		o.Reason = fmt.Sprintf("the machine reported success for setup attempt %d, but attempt %d was sent", reportedAttempt, attempt)
	} else {
		o.Reason = setup.CutReason(fmt.Sprintf("the script exited with status %s without reporting success: %s", r.Status, causeInOutput(r)))
	}
	if o.Reason == "" {
		o.Reason = "the script failed and gave no reason"
	}
	return o, false
}

// causeInOutput returns the likely cause of a script's failure, from its stderr or else its stdout.
func causeInOutput(r busReply) string {
	output := cmp.Or(strings.TrimSpace(r.Stderr), strings.TrimSpace(r.Stdout))
	if output == "" {
		return "no output"
	}
	return toolout.Cause(output, 300)
}

// maxStream is the size limit of the stored stdout and of the stored stderr, in bytes.
const maxStream = 8 << 10

// scriptLog returns at most the last maxLog bytes of a setup script's stdout followed by its stderr.
// It omits the success line, which contains a secret.
func scriptLog(r busReply) string {
	log := ""
	for _, s := range []string{r.Stdout, r.Stderr} {
		log += withoutProof(s, 2*maxLog)
		if log != "" && !strings.HasSuffix(log, "\n") {
			log += "\n"
		}
	}
	return tail(log, maxLog)
}

// withoutProof returns at most the last n bytes of the script output s, as valid UTF-8 without NULs.
// It omits the lines with "proof=", which hold the secret by which a setup script proves its success.
func withoutProof(s string, n int) string {
	var b strings.Builder
	for line := range strings.Lines(tail(s, 2*n)) {
		if !strings.Contains(line, "proof=") {
			b.WriteString(line)
		}
	}
	text := strings.ToValidUTF8(b.String(), "\ufffd")
	text = strings.ReplaceAll(text, "\x00", "")
	return tail(text, n)
}
