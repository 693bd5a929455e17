package steps

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/control/core"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/explain"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/domain/step"
	"muster.internal/internal/domain/work"
)

const actionRequest = "request_step"

// A machine is a registered machine with its runs, newest first.
type machine struct {
	*store.Machine
	runs []*store.StepRun
}

func findMachine(from db.Querier, serverUUID string) (m machine, err error) {
	if m.Machine, err = core.FindRegisteredMachine(from, serverUUID); err != nil {
		return m, err
	}
	m.runs, err = store.FindStepRuns(from, m.UUID)
	return m, err
}

// describe returns the machine's steps, disks and runs.
func (m machine) describe(from db.Querier) (api.MachineSteps, error) {
	r := m.Registration
	view := api.MachineSteps{ServerUUID: m.UUID, Serial: r.Serial, Name: m.Name(), Steps: []api.Step{}}
	for _, run := range m.runs {
		view.Runs = append(view.Runs, run.StepRun)
	}
	if m.StoredState != api.AwaitingSetup {
		return view, nil
	}
	facts, err := store.FindAnnouncedFacts(from, m.UUID)
	if err != nil {
		return view, err
	}
	isSurveyed := r.SurveyedAt != nil && r.SurveySession == r.SessionID
	if isSurveyed {
		facts.Disks = r.Disks // a step must match the disks that its run will be bound to
	}
	for _, s := range facts.Steps {
		s.Applies = step.Applies(s.Hardware, facts)
		view.Steps = append(view.Steps, s)
	}
	if isSurveyed {
		view.Disks = r.Disks
		view.Digest = step.Digest(view, r.AnnouncedKey)
	}
	return view, nil
}

func (op Operations) MachineSteps(ctx context.Context, serverUUID string) (api.MachineSteps, error) {
	return db.Load(ctx, op.Snapshot, "reading a machine's steps", func(r *db.ReadTx) (api.MachineSteps, error) {
		m, err := findMachine(r, serverUUID)
		if err != nil {
			return api.MachineSteps{}, err
		}
		return m.describe(r)
	})
}

func (op Operations) StepLogs(ctx context.Context, serverUUID string) ([]api.StepRun, error) {
	return db.Load(ctx, op.Snapshot, "reading the output of steps", func(r *db.ReadTx) ([]api.StepRun, error) {
		m, err := findMachine(r, serverUUID)
		if err != nil {
			return nil, err
		}
		logs := []api.StepRun{}
		for _, run := range m.runs {
			run.Output = run.Lines.All()
			logs = append(logs, run.StepRun)
		}
		return logs, nil
	})
}

// StartStep saves a pending run. It is the only way in which a run comes about.
func (op Operations) StartStep(ctx context.Context, serverUUID string, r api.StepRequest) (started api.StepRun, err error) {
	if err := op.History.CheckNotRecovering(ctx); err != nil {
		return started, err
	}
	err = op.Write(ctx, "starting a step", op.Now(), op.by, func(t *store.Tx) error {
		m, err := findMachine(t, serverUUID)
		if err != nil {
			return err
		}
		operation := fmt.Sprintf("run step %s on machine %s", r.Step, m.Name())
		if err := store.CheckWork(t, m.Machine, work.Step, operation); err != nil {
			return err
		}
		view, err := m.describe(t)
		if err != nil {
			return err
		}
		chosen, refusal := chooseStep(m.Machine, view, r)
		if refusal != nil {
			return api.Problemf(api.CodeConflict, "cannot %s: %v", operation, refusal)
		}
		started, err = m.start(t, chosen)
		return err
	})
	return started, err
}

// chooseStep returns the step that r asks for, or why it cannot run on the machine m that view describes.
func chooseStep(m *store.Machine, view api.MachineSteps, r api.StepRequest) (api.Step, error) {
	if err := checkReady(m, view); err != nil {
		return api.Step{}, err
	}
	chosen, found := step.Find(view.Steps, r.Step)
	typed := strings.TrimSpace(r.Confirm)
	needsSerial := typed != "" || step.HasData(view.Disks)
	switch {
	case !found:
		return chosen, fmt.Errorf("the image that it has booted has no such step; see muster machine step ls %s", m.UUID)
	case !chosen.Applies:
		return chosen, fmt.Errorf("the step is for other hardware (%s)", step.DescribeHardware(chosen.Hardware))
	case r.Digest != view.Digest:
		return chosen, errors.New("the machine, its steps or its disks are not those that were reviewed; review them again")
	case needsSerial && typed != step.Confirmation(view):
		return chosen, errors.New("the step can destroy the data on its disks; confirm it with the machine's serial number")
	}
	return chosen, nil
}

// checkReady returns why the machine m, which view describes, cannot run any step now.
func checkReady(m *store.Machine, view api.MachineSteps) error {
	switch {
	case m.HasLiveNode():
		return errors.New("it is a node, and steps run only before a setup; see muster machine factory-reset")
	case m.StoredState != api.AwaitingSetup:
		return fmt.Errorf("its registration is %s, and it must await setup", m.StoredState)
	case m.Registration.SessionID == "":
		return fmt.Errorf("it is disconnected (%s); restart it", m.Registration.UnreachableReason())
	case len(view.Steps) == 0 || m.Registration.AnnouncedKey == "":
		return errors.New("it has not booted an enrollment image with steps; " +
			"build one with muster image build --step, make it the enrollment image, and restart the machine")
	case view.Digest == "":
		return fmt.Errorf("its disks are not surveyed yet; wait, and run muster boot explain %s if that does not happen", m.UUID)
	}
	return nil
}

// start saves and audits a pending run of s. It also discards the survey of the machine's disks, without
// which no setup can be planned or approved. The next survey is made after the run has ended.
func (m machine) start(t *store.Tx, s api.Step) (api.StepRun, error) {
	id, err := t.Store.NewUUID(t.Now.UnixMilli())
	if err != nil {
		return api.StepRun{}, err
	}
	r := m.Registration
	s.Applies = false
	run := &store.StepRun{Number: 1, BootKey: r.AnnouncedKey, StepRun: api.StepRun{
		ID: id, ServerUUID: m.UUID, Step: s, State: api.RunPending, RequestedBy: t.Caller.String(), RequestedAt: t.Now.UTC(),
	}}
	if len(m.runs) > 0 {
		run.Number = m.runs[0].Number + 1
	}
	var disks []string
	for _, d := range r.Disks {
		disks = append(disks, d.Path+" "+d.Describe()+": "+cmp.Or(explain.DiskContents(d.Contents, m.UUID), "empty"))
	}
	if r.Seq, err = t.AuditStepRun(actionRequest, run, db.Detail{"disks": disks}); err != nil {
		return api.StepRun{}, err
	}
	r.SurveyedAt, r.SurveySession = nil, "" // r.Disks stays, as the disks that the run is bound to
	if err := t.PutRegistration(r, m.StoredState); err != nil {
		return api.StepRun{}, err
	}
	return run.StepRun, t.PutStepRun(run)
}

func (op Operations) CancelStep(ctx context.Context, serverUUID string, r api.CancelStepRequest) (canceled api.StepRun, err error) {
	err = op.Write(ctx, "canceling a step", op.Now(), op.by, func(t *store.Tx) error {
		m, err := findMachine(t, serverUUID)
		if err != nil {
			return err
		}
		if len(m.runs) == 0 {
			return api.Problemf(api.CodeNotFound, "machine %s has run no step; see muster machine step ls %s", m.Name(), m.UUID)
		}
		run := m.runs[0]
		switch {
		case !run.State.IsOpen():
		case run.State == api.RunPending:
			err = t.AdvanceStepRun(run, lifecycle.CancelStep, "canceled by "+op.by.String())
		case r.Force:
			err = t.AdvanceStepRun(run, lifecycle.AbandonStep, "abandoned by "+op.by.String()+"; its program was not stopped")
		default:
			err = api.Problemf(api.CodeConflict, "cannot cancel %s on machine %s: it has begun, and stopping it could damage the hardware; "+
				"wait for its end, or add --force to stop waiting", step.Title(run.StepRun), m.Name())
		}
		canceled = run.StepRun
		return err
	})
	return canceled, err
}
