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

// The stages from an approval to a node in service.
const (
	stageSetup = iota
	stageConnecting
	stageJoining
	stageDone
)

// blockerDelay is how long a node may stay initializing before --wait says why. Most do for a moment.
const blockerDelay = 10 * time.Second

// linkDelay is how long --wait lets an agent take from its first heartbeat to its first poll, before which
// its node refuses commands. An agent without a root image never polls.
const linkDelay = 5 * time.Second

const noAgentNote = "SmartOS has no muster-host, so the node stays initializing until you install it"

// An arrival follows an approved machine until its node is in service.
type arrival struct {
	registration api.Registration
	attempt      int64
	operation    string        // of the setup; empty for an approval code
	log          *setupWatcher // prints the setup's steps, and follows its position in the log

	stage   int
	since   time.Time // when the stage began
	detail  string    // the setup's step, or what keeps the node from entering service
	mac     string    // of the NIC that it boots from, once its setup has ended
	heardAt time.Time // when the node was first seen connected
	err     error     // why it failed; the stage is then stageDone
}

func newArrival(g api.SetupGrant) *arrival {
	return &arrival{registration: g.Registration, attempt: g.Attempt, operation: g.OperationID}
}

func (v *arrival) name() string {
	return display.Clean(cmp.Or(v.registration.Hostname, cmdutil.MachineRef(v.registration)))
}

// hasNoAgent reports whether the machine runs SmartOS, which alone is set up without a public key.
func (v *arrival) hasNoAgent() bool {
	plan := v.registration.DiskLayout
	return v.operation != "" && plan != nil && plan.PublicKey == ""
}

// describe returns the current stage, as in "3 rebooting".
func (v *arrival) describe() string {
	switch {
	case v.stage == stageSetup:
		return "in setup (" + cmp.Or(v.detail, "approved") + ")"
	case v.stage == stageConnecting && v.operation != "":
		return "rebooting"
	case v.stage == stageConnecting:
		return "not connected"
	}
	return "connected and initializing" + v.detail
}

// poll advances the stage. It returns only errors of the API; a failure of the machine is kept in v.err.
func (v *arrival) poll(ctx context.Context, a *cmdutil.App, f api.Fleet) error {
	before := v.stage
	var err error
	if v.stage == stageSetup {
		err = v.pollSetup(ctx, f)
	} else {
		err = v.pollNode(ctx, f, a.Now())
	}
	if api.IsCode(err, api.CodeNotFound) {
		v.err, err = fmt.Errorf("machine %s was deleted", v.name()), nil
	}
	if v.err != nil {
		v.stage = stageDone
	}
	if v.stage != before {
		v.since, v.detail = a.Now(), ""
	}
	return err
}

func (v *arrival) pollSetup(ctx context.Context, f api.Fleet) error {
	r, err := f.Registration(ctx, v.registration.ServerUUID)
	if err != nil {
		return err
	}
	// The log is only for display. It is read second, so that it is complete once the setup has ended.
	if l, err := f.InstallLog(ctx, api.InstallQuery{OperationID: v.operation, After: v.log.last}); err == nil {
		v.log.printLines(l)
		v.detail = l.Step
	}
	switch {
	case r.State == api.Approved && r.SetupAttempt == v.attempt:
		if v.registration, v.stage = r, stageConnecting; v.hasNoAgent() {
			v.stage = stageDone
		}
	case r.State != api.SettingUp || r.SetupAttempt != v.attempt:
		reason := cmp.Or(r.LastSetupError, "its state is now "+string(r.State))
		v.err = cmdutil.WithHint(fmt.Errorf("setup of %s failed: %s", v.name(), display.Clean(reason)),
			"muster machine logs --setup "+find.Argument(ctx, f, r))
	}
	return nil
}

func (v *arrival) pollNode(ctx context.Context, f api.Fleet, now time.Time) error {
	m, err := f.MachineView(ctx, v.registration.ServerUUID)
	if err != nil {
		return err
	}
	v.mac = m.MAC
	if v.since.IsZero() {
		v.since = now
	}
	if m.Connected && v.heardAt.IsZero() {
		v.heardAt = now
	}
	switch waited := now.Sub(v.since); {
	case m.Registration != api.Approved || m.NodeState == api.NodeDecommissioned:
		v.err = cmdutil.WithHint(fmt.Errorf("%s did not enter service: its status is now %s", v.name(), m.StatusText()),
			"muster machine history "+v.registration.ServerUUID)
	case m.Connected && m.NodeState != api.NodeInitializing:
		if hasPolled := m.AgentVersion != ""; hasPolled || now.Sub(v.heardAt) >= linkDelay {
			v.stage = stageDone
		}
	case m.Connected && m.Attention != nil && m.Attention.Kind == api.AttentionSetupFailed: // it waits for a person
		v.err = cmdutil.WithHint(fmt.Errorf("%s did not enter service: %s", v.name(),
			display.Clean(m.Attention.Message)), display.Clean(m.Attention.Command))
	case m.Connected && v.stage == stageConnecting:
		v.stage = stageJoining
	case v.stage == stageJoining && waited > blockerDelay:
		v.detail, err = cmdutil.WithBlocker(ctx, f, api.SubjectNode, m.NodeID, "")
	case v.stage == stageConnecting && waited > explain.RestartTimeout:
		v.err = v.notConnectedError(ctx, f, m.MAC)
	}
	return err
}

func (v *arrival) notConnectedError(ctx context.Context, f api.Fleet, mac string) error {
	text := fmt.Sprintf("the agent of %s has not connected in %s", v.name(), display.Duration(explain.RestartTimeout))
	if v.operation == "" {
		return cmdutil.WithHint(errors.New(text), "read the log of muster-host on the machine")
	}
	if x, err := f.ExplainBoot(ctx, mac); err == nil {
		text += ": " + display.Clean(x.Summary)
	}
	return cmdutil.WithHint(errors.New(text), "muster boot explain "+mac)
}

// describeBoot returns how far the machine has come since its setup, or "" unless it is rebooting.
func (v *arrival) describeBoot(ctx context.Context, f api.Fleet) string {
	if v.stage != stageConnecting || v.operation == "" {
		return ""
	}
	return cmp.Or(bootStage(ctx, f, v.mac, cmdutil.OrZero(v.registration.ApprovedAt)), "no booter has reported a request from it yet")
}

// exit returns the command that ends the wait for the machine.
func (v *arrival) exit() work.Exit {
	if v.stage == stageSetup {
		return work.SetupExit(v.registration.ServerUUID)
	}
	return work.NewNodeExit(v.registration.ServerUUID)
}

// awaitOne prints a machine's progress until its node is in service.
func awaitOne(ctx context.Context, a *cmdutil.App, f api.Fleet, v *arrival) error {
	progress := a.Stderr
	if a.Structured() {
		progress = io.Discard
	}
	v.log = &setupWatcher{App: a, w: progress}
	announced := false
	err := a.WaitUntil(ctx, func(ctx context.Context) (string, error) {
		pending := v.name() + " to enter service (Ctrl-C only stops waiting)"
		if !announced { // Print this even if the machine is done before the first poll.
			announced = true
			cmdutil.NoteExit(ctx, v.exit())
			return pending, nil
		}
		before := v.stage
		if err := v.poll(ctx, a, f); err != nil || v.err != nil {
			return "", cmp.Or(err, v.err)
		}
		if before == stageSetup && v.stage > before {
			fmt.Fprintln(progress, "the machine is rebooting")
		} else if before == stageConnecting && v.stage > before {
			fmt.Fprintln(progress, "its agent is connected")
		}
		cmdutil.NoteExit(ctx, v.exit())
		if v.stage == stageDone {
			return "", nil
		} else if v.stage == stageJoining {
			pending += v.detail
		}
		if stage := v.describeBoot(ctx, f); stage != "" {
			cmdutil.NoteStage(ctx, v.name()+" to reboot: "+stage)
		} else if v.stage == stageSetup { // its log shows the steps
			cmdutil.NoteStage(ctx, v.name()+" to finish its setup")
		} else {
			cmdutil.NoteStage(ctx, v.name()+", which is "+v.describe())
		}
		return pending, nil
	})
	if err != nil {
		if v.err == nil {
			fmt.Fprintf(progress, "%s is still %s\n", v.name(), display.Clean(v.describe()))
		}
		return err
	}
	return a.PrintResult(v.registration, func(w io.Writer) {
		if v.hasNoAgent() {
			printRegistrationResult(w, v.registration, "is set up; "+noAgentNote)
		} else {
			printRegistrationResult(w, v.registration, "is in service")
		}
	})
}

// awaitBatch waits until every started machine is in service or has failed, and updates the results.
func awaitBatch(ctx context.Context, a *cmdutil.App, f api.Fleet, results []batchResult) error {
	for _, r := range results {
		if r.arrival != nil {
			r.arrival.log = &setupWatcher{App: a, w: io.Discard}
		}
	}
	return a.WaitUntil(ctx, func(ctx context.Context) (string, error) {
		stages, waiting := map[string]int{}, 0
		example := "" // one machine's boot stands for all, because each costs a request
		for i := range results {
			r, v := &results[i], results[i].arrival
			if r.Outcome != outcomeStarted {
				continue
			}
			if err := v.poll(ctx, a, f); err != nil {
				return "", err
			}
			switch {
			case v.err != nil:
				if r.Outcome, r.Reason = outcomeFailed, v.err.Error(); !a.Structured() {
					a.Warn(a.Stderr, "%v (%s)", v.err, cmp.Or(a.HintFor(v.err), "see muster audit ls"))
				}
			case v.stage == stageDone && v.hasNoAgent():
				r.Outcome, r.Reason = outcomeSetUp, noAgentNote
			case v.stage == stageDone:
				r.Outcome, r.Reason = outcomeInService, ""
			default:
				r.Reason = "still " + v.describe() // in case the wait ends here
				cmdutil.NoteExit(ctx, v.exit())
				stages[v.describe()]++
				waiting++
				if example != "" {
					continue
				}
				if stage := v.describeBoot(ctx, f); stage != "" {
					example = "; " + v.name() + ": " + stage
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
