package machinecmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/explain"
	"muster.internal/internal/domain/work"
)

// A machine passes through these stages between its approval and entering service.
const (
	stageSetup      = iota // the setup is running
	stageConnecting        // the agent has not connected yet
	stageJoining           // the agent is connected, and the node is initializing
	stageDone              // the wait is over, with or without success
)

// blockerDelay is how long a node may stay initializing before --wait prints the reason. Most nodes are
// initializing for a moment, which is not worth explaining.
const blockerDelay = 10 * time.Second

// linkDelay is how long --wait keeps waiting after a node first shows as connected, so that its agent
// can make its first long poll of the control plane. Until that poll, the control plane refuses commands
// for the node. The wait is limited because an agent whose image has no root file system sends
// heartbeats, but never polls.
const linkDelay = 5 * time.Second

const noAgentNote = "SmartOS has no muster-host, so the node stays initializing until you install it"

// An approvalTracker follows the progress of an approved machine until its node is in service.
type approvalTracker struct {
	registration api.Registration
	attempt      int64         // the number of the setup attempt that was approved
	operation    string        // the setup's operation ID; empty if the machine was approved by its code, without a setup
	log          *setupWatcher // prints the setup's log, and remembers the last line that it printed

	stage       int
	since       time.Time // when the stage began
	detail      string    // the setup's current step, or what keeps the node from entering service
	mac         string    // the MAC address of the NIC that the machine boots from; set after the setup
	connectedAt time.Time // when the node was first seen connected
	err         error     // why the machine failed; the stage is then stageDone
}

func newApprovalTracker(g api.SetupGrant) *approvalTracker {
	return &approvalTracker{registration: g.Registration, attempt: g.Attempt, operation: g.OperationID}
}

func (t *approvalTracker) name() string {
	return display.Clean(cmp.Or(t.registration.Hostname, cmdutil.MachineRef(t.registration)))
}

// hasNoAgent reports whether the machine runs SmartOS, and so has no agent. Only a SmartOS machine
// has a setup plan without a public key.
func (t *approvalTracker) hasNoAgent() bool {
	plan := t.registration.DiskLayout
	return t.operation != "" && plan != nil && plan.PublicKey == ""
}

// describe returns a phrase for the current stage, such as "rebooting". It can follow a machine's name
// or a number of machines.
func (t *approvalTracker) describe() string {
	switch {
	case t.stage == stageSetup:
		return "in setup (" + cmp.Or(t.detail, "approved") + ")"
	case t.stage == stageConnecting && t.operation != "":
		return "rebooting"
	case t.stage == stageConnecting:
		return "not connected"
	}
	return "connected and initializing" + t.detail
}

// poll fetches the machine's state, and advances the stage accordingly. It returns only the errors of
// API requests. If the machine itself has failed, poll stores the reason in t.err.
func (t *approvalTracker) poll(ctx context.Context, a *cmdutil.App, f api.Fleet) error {
	before := t.stage
	var err error
	if t.stage == stageSetup {
		err = t.pollSetup(ctx, f)
	} else {
		err = t.pollNode(ctx, f, a.Now())
	}
	if api.IsCode(err, api.CodeNotFound) {
		t.err = fmt.Errorf("machine %s was deleted", t.name())
		err = nil
	}
	if t.err != nil {
		t.stage = stageDone
	}
	if t.stage != before {
		t.since, t.detail = a.Now(), ""
	}
	return err
}

// pollSetup prints the new lines of the setup's log, and checks whether the setup has ended.
func (t *approvalTracker) pollSetup(ctx context.Context, f api.Fleet) error {
	r, err := f.Registration(ctx, t.registration.ServerUUID)
	if err != nil {
		return err
	}
	// The log is only for display, so an error is ignored. The log is read after the registration, so that
	// no line is missing when the registration shows that the setup has ended.
	if l, err := f.InstallLog(ctx, api.InstallQuery{OperationID: t.operation, After: t.log.last}); err == nil {
		t.log.printLines(l)
		t.detail = l.Step
	}
	switch {
	case r.State == api.Approved && r.SetupAttempt == t.attempt:
		t.registration = r
		t.stage = stageConnecting
		if t.hasNoAgent() {
			t.stage = stageDone
		}
	case r.State != api.SettingUp || r.SetupAttempt != t.attempt:
		reason := cmp.Or(r.LastSetupError, "its state is now "+string(r.State))
		t.err = cmdutil.WithHint(fmt.Errorf("setup of %s failed: %s", t.name(), display.Clean(reason)),
			"muster machine logs --setup "+find.Argument(ctx, f, r))
	}
	return nil
}

// pollNode checks whether the machine's agent has connected, and whether its node has entered service.
func (t *approvalTracker) pollNode(ctx context.Context, f api.Fleet, now time.Time) error {
	m, err := f.MachineView(ctx, t.registration.ServerUUID)
	if err != nil {
		return err
	}
	t.mac = m.MAC
	if t.since.IsZero() {
		t.since = now
	}
	if m.Connected && t.connectedAt.IsZero() {
		t.connectedAt = now
	}
	switch waited := now.Sub(t.since); {
	case m.Registration != api.Approved || m.NodeState == api.NodeDecommissioned:
		t.err = cmdutil.WithHint(fmt.Errorf("%s did not enter service: its status is now %s", t.name(), m.StatusText()),
			"muster machine history "+t.registration.ServerUUID)
	case m.Connected && m.NodeState != api.NodeInitializing:
		if hasPolled := m.AgentVersion != ""; hasPolled || now.Sub(t.connectedAt) >= linkDelay {
			t.stage = stageDone
		}
	case m.Connected && m.Attention != nil && m.Attention.Kind == api.AttentionSetupFailed:
		// The node stays initializing until an operator acts, so further waiting is pointless.
		t.err = cmdutil.WithHint(fmt.Errorf("%s did not enter service: %s", t.name(),
			display.Clean(m.Attention.Message)), display.Clean(m.Attention.Command))
	case m.Connected && t.stage == stageConnecting:
		t.stage = stageJoining
	case t.stage == stageJoining && waited > blockerDelay:
		// Ask the planner what keeps the node from entering service.
		t.detail, err = cmdutil.WithBlocker(ctx, f, api.SubjectNode, m.NodeID, "")
	case t.stage == stageConnecting && waited > explain.RestartTimeout:
		t.err = t.notConnectedError(ctx, f, m.MAC)
	}
	return err
}

func (t *approvalTracker) notConnectedError(ctx context.Context, f api.Fleet, mac string) error {
	text := fmt.Sprintf("the agent of %s has not connected in %s", t.name(), display.Duration(explain.RestartTimeout))
	if t.operation == "" {
		return cmdutil.WithHint(errors.New(text), "read the log of muster-host on the machine")
	}
	if x, err := f.ExplainBoot(ctx, mac); err == nil {
		text += ": " + display.Clean(x.Summary)
	}
	return cmdutil.WithHint(errors.New(text), "muster boot explain "+mac)
}

// describeBoot describes how far the reboot after the setup has come. It returns "" if the machine is not
// in that reboot.
func (t *approvalTracker) describeBoot(ctx context.Context, f api.Fleet) string {
	if t.stage != stageConnecting || t.operation == "" {
		return ""
	}
	return cmp.Or(bootStage(ctx, f, t.mac, cmdutil.OrZero(t.registration.ApprovedAt)), "no booter has reported a request from it yet")
}

// exit returns the command to suggest to an operator who wants to give up on the machine. During the
// setup, that command cancels the setup.
func (t *approvalTracker) exit() work.Exit {
	if t.stage == stageSetup {
		return work.SetupExit(t.registration.ServerUUID)
	}
	return work.NewNodeExit(t.registration.ServerUUID)
}

// awaitOne prints a machine's progress until its node is in service.
func awaitOne(ctx context.Context, a *cmdutil.App, f api.Fleet, t *approvalTracker) error {
	progress := a.Stderr
	if a.Structured() {
		progress = io.Discard
	}
	t.log = &setupWatcher{App: a, w: progress}
	announced := false
	// The callback returns a description of what it still waits for, or "" to end the wait.
	err := a.WaitUntil(ctx, func(ctx context.Context) (string, error) {
		pending := t.name() + " to enter service (Ctrl-C only stops waiting)"
		if !announced {
			// The first call does not poll, so that WaitUntil prints what it waits for even if the
			// machine is already in service.
			announced = true
			cmdutil.NoteExit(ctx, t.exit())
			return pending, nil
		}
		before := t.stage
		if err := t.poll(ctx, a, f); err != nil {
			return "", err
		}
		if t.err != nil {
			return "", t.err
		}
		if before == stageSetup && t.stage > before {
			fmt.Fprintln(progress, "the machine is rebooting")
		} else if before == stageConnecting && t.stage > before {
			fmt.Fprintln(progress, "its agent is connected")
		}
		cmdutil.NoteExit(ctx, t.exit())
		if t.stage == stageDone {
			return "", nil
		}

		// Describe what the machine is doing now.
		if t.stage == stageJoining {
			pending += t.detail
		}
		if stage := t.describeBoot(ctx, f); stage != "" {
			cmdutil.NoteStage(ctx, t.name()+" to reboot: "+stage)
		} else if t.stage == stageSetup { // The setup's log already shows its steps.
			cmdutil.NoteStage(ctx, t.name()+" to finish its setup")
		} else {
			cmdutil.NoteStage(ctx, t.name()+", which is "+t.describe())
		}
		return pending, nil
	})
	if err != nil {
		if t.err == nil {
			fmt.Fprintf(progress, "%s is still %s\n", t.name(), display.Clean(t.describe()))
		}
		return err
	}
	return a.PrintResult(t.registration, func(w io.Writer) {
		if t.hasNoAgent() {
			printRegistrationResult(w, t.registration, "is set up; "+noAgentNote)
		} else {
			printRegistrationResult(w, t.registration, "is in service")
		}
	})
}

// awaitBatch waits until every machine whose result is outcomeStarted is in service or has failed. It
// stores each machine's final outcome in results.
func awaitBatch(ctx context.Context, a *cmdutil.App, f api.Fleet, results []batchResult) error {
	for _, r := range results {
		if r.tracker != nil {
			r.tracker.log = &setupWatcher{App: a, w: io.Discard}
		}
	}
	return a.WaitUntil(ctx, func(ctx context.Context) (string, error) {
		waiting := 0
		stages := map[string]int{} // the number of waiting machines in each stage
		// The boot of only one machine is described, because each description costs a request.
		example := ""
		for i := range results {
			r, t := &results[i], results[i].tracker // only a started machine is sure to have a tracker
			if r.Outcome != outcomeStarted {
				continue
			}
			if err := t.poll(ctx, a, f); err != nil {
				return "", err
			}
			switch {
			case t.err != nil:
				r.Outcome, r.Reason = outcomeFailed, t.err.Error()
				if !a.Structured() {
					a.Warn(a.Stderr, "%v (%s)", t.err, cmp.Or(a.HintFor(t.err), "see muster audit ls"))
				}
			case t.stage == stageDone && t.hasNoAgent():
				r.Outcome, r.Reason = outcomeSetUp, noAgentNote
			case t.stage == stageDone:
				r.Outcome, r.Reason = outcomeInService, ""
			default:
				r.Reason = "still " + t.describe() // This is the result if the wait times out or is interrupted.
				cmdutil.NoteExit(ctx, t.exit())
				stages[t.describe()]++
				waiting++
				if example != "" {
					continue
				}
				if stage := t.describeBoot(ctx, f); stage != "" {
					example = "; " + t.name() + ": " + stage
				}
			}
		}

		if waiting == 0 {
			return "", nil
		}
		var parts []string
		for _, stage := range slices.Sorted(maps.Keys(stages)) {
			parts = append(parts, fmt.Sprint(stages[stage], " ", stage))
		}
		pending := api.Count(waiting, "machine") + ": " + strings.Join(parts, ", ")
		if example != "" {
			cmdutil.NoteStage(ctx, pending+example)
		}
		return pending, nil
	})
}
