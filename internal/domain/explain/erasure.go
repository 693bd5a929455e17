package explain

import (
	"cmp"
	"fmt"
	"strings"
	"time"

	"muster.internal/api"
)

// ErasureInput holds what the steps of a machine's erasure are derived from.
type ErasureInput struct {
	Node          api.Node
	Erasure       *api.MachineErasure // including the erasure of each disk
	Power         api.MachinePower
	BootersBehind []string // booters that have not yet learned that the machine must boot to erase its disks
	Now           time.Time
}

// shutDownTime is how long a machine may take to shut down after its last disk has been erased.
const shutDownTime = 2 * time.Minute

// ErasureSteps returns the progress of a machine's erasure, as a checklist: leaving the fleet, booting to
// erase, erasing the disks, and shutting down.
func ErasureSteps(in ErasureInput) []api.ExpungeStep {
	return []api.ExpungeStep{in.leaveStep(), in.bootStep(), in.eraseStep(), in.shutDownStep()}
}

// step returns a step of the checklist, with only its name and state. A step that is not done is waiting
// while the erasure is in progress, and skipped once the erasure has ended.
func (in *ErasureInput) step(name api.ExpungeStepName, done bool) api.ExpungeStep {
	switch {
	case done:
		return api.ExpungeStep{Name: name, State: api.StepDone}
	case in.Erasure.IsOpen():
		return api.ExpungeStep{Name: name, State: api.StepWaiting}
	}
	return api.ExpungeStep{Name: name, State: api.StepSkipped}
}

func (in *ErasureInput) leaveStep() api.ExpungeStep {
	step := in.step(api.StepLeftFleet, in.Erasure.DueAt != nil)
	if step.State == api.StepWaiting {
		step.Detail, step.Command = "the node is being removed", "muster machine explain "+in.Node.ID
	}
	return step
}

// bootStep returns the step in which the machine boots the enrollment image to erase its disks. While the
// step is waiting, it says what the boot waits for.
func (in *ErasureInput) bootStep() api.ExpungeStep {
	erasure, power := in.Erasure, &in.Power
	step := in.step(api.StepBootedToErase, erasure.BootedAt != nil && (erasure.BootProblem == "" || !erasure.IsOpen()))
	if step.State != api.StepWaiting || !erasure.IsDue() {
		return step
	}
	operation := cmp.Or(power.Operation, &api.PowerOperation{})
	recent := !operation.StartAt.Before(*erasure.DueAt) // the power operation began after the erasure became due
	switch {
	case erasure.BootProblem != "":
		step.Detail = erasure.BootProblem + ", so it erases nothing"
	case len(in.BootersBehind) > 0:
		step.Detail = "booter " + api.JoinList(in.BootersBehind) + " has not received the change; keep the machine off until then"
		step.Command = "muster boot booter ls"
	case power.BMC == nil:
		step.Detail = "a running agent reboots the machine; otherwise power it on or reset it"
	case power.Error != "" || recent && operation.Outcome == api.PowerFailed:
		step.Detail = "its BMC fails: " + cmp.Or(power.Error, operation.Error) + "; " +
			"unless its agent reboots the machine, power it on or reset it"
	case erasure.KeptOffBy != "":
		step.Detail, step.Command = erasure.KeptOffBy+" powered it off", "muster machine power on "+erasure.ServerUUID
	case recent && operation.Action.PowersOn() && !operation.IsPending():
		step.Detail, step.Command = "it was powered on, and boots the enrollment image", "muster boot explain "+erasure.ServerUUID
	default:
		step.Detail = "restarting it through the BMC at " + power.BMC.Address
	}
	return step
}

// eraseStep returns the step in which the disks are erased. It counts the verified disks, and names each disk
// that is being erased, has failed, or is left out.
func (in *ErasureInput) eraseStep() api.ExpungeStep {
	erasure := in.Erasure
	var lines []string
	erased, canceled := 0, 0
	for _, e := range erasure.Erasures {
		if e.State == api.ErasureCanceled {
			canceled++
		}
		switch {
		case e.State == api.ErasureErased:
			erased++
		case e.State != api.ErasureWaiting:
			lines = append(lines, e.Disk.Name()+": "+e.Summary())
		}
	}
	for _, s := range erasure.Skipped {
		lines = append(lines, s.Disk.Name()+" is left out: "+s.Reason)
	}
	step := in.step(api.StepDisksErased, erased == len(erasure.Erasures))
	if !erasure.IsOpen() && (erasure.FailedSkip() != nil || erased+canceled < len(erasure.Erasures)) {
		step.State = api.StepFailed
	}
	if erasure.IsOpen() && erasure.BootedAt != nil && erasure.KeptOffBy != "" {
		lines = append(lines, erasure.KeptOffBy+" powered it off")
		step.Command = "muster machine power on " + erasure.ServerUUID
	}
	step.Detail = strings.Join(append([]string{fmt.Sprintf("%d of %d verified", erased, len(erasure.Erasures))}, lines...), "; ")
	return step
}

// shutDownStep returns the step in which the machine is powered off after its erasure.
func (in *ErasureInput) shutDownStep() api.ExpungeStep {
	erasure, power := in.Erasure, &in.Power
	hasRun := !erasure.IsOpen() && erasure.BootedAt != nil
	seenOff := hasRun && power.State == api.PowerOff && !power.ObservedAt.Before(*erasure.EndedAt)
	step := in.step(api.StepShutDown, seenOff || erasure.PoweredOffAt != nil)
	switch {
	case seenOff:
		step.Detail = "its BMC reports it off"
	case erasure.PoweredOffAt != nil:
		step.Detail = "it was told to power itself off"
	case !erasure.IsOpen() && in.eraseStep().State == api.StepDone && in.Now.Sub(*erasure.EndedAt) < shutDownTime:
		step.State = api.StepWaiting
	}
	return step
}
