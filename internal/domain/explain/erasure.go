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
	Erasure       *api.MachineErasure // with its Erasures
	Power         api.MachinePower
	BootersBehind []string // booters that do not know that the erasure is due
	Now           time.Time
}

// shutDownTime is how long after its last disk a machine is expected to shut down.
const shutDownTime = 2 * time.Minute

// ErasureSteps returns the steps of a machine's erasure.
func ErasureSteps(in ErasureInput) []api.ExpungeStep {
	return []api.ExpungeStep{in.leaveStep(), in.bootStep(), in.eraseStep(), in.shutDownStep()}
}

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

func (in *ErasureInput) bootStep() api.ExpungeStep {
	x, p := in.Erasure, &in.Power
	step := in.step(api.StepBootedToErase, x.BootedAt != nil && (x.BootProblem == "" || !x.IsOpen()))
	if step.State != api.StepWaiting || !x.IsDue() {
		return step
	}
	o := cmp.Or(p.Operation, &api.PowerOperation{})
	switch recent := !o.StartAt.Before(*x.DueAt); {
	case x.BootProblem != "":
		step.Detail = x.BootProblem + ", so it erases nothing"
	case len(in.BootersBehind) > 0:
		step.Detail, step.Command = "booter "+api.JoinList(in.BootersBehind)+" has not received the change; keep the machine off until then", "muster boot booter ls"
	case p.BMC == nil:
		step.Detail = "a running agent reboots the machine; otherwise power it on or reset it"
	case p.Error != "" || recent && o.Outcome == api.PowerFailed:
		step.Detail = "its BMC fails: " + cmp.Or(p.Error, o.Error) + "; unless its agent reboots the machine, power it on or reset it"
	case x.KeptOffBy != "":
		step.Detail, step.Command = x.KeptOffBy+" powered it off", "muster machine power on "+x.ServerUUID
	case recent && o.Action.PowersOn() && !o.IsPending():
		step.Detail, step.Command = "it was powered on, and boots the enrollment image", "muster boot explain "+x.ServerUUID
	default:
		step.Detail = "restarting it through the BMC at " + p.BMC.Address
	}
	return step
}

func (in *ErasureInput) eraseStep() api.ExpungeStep {
	x := in.Erasure
	var lines []string
	erased, canceled := 0, 0
	for _, e := range x.Erasures {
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
	for _, s := range x.Skipped {
		lines = append(lines, s.Disk.Name()+" is left out: "+s.Reason)
	}
	step := in.step(api.StepDisksErased, erased == len(x.Erasures))
	if !x.IsOpen() && (x.FailedSkip() != nil || erased+canceled < len(x.Erasures)) {
		step.State = api.StepFailed
	}
	if x.IsOpen() && x.BootedAt != nil && x.KeptOffBy != "" {
		lines, step.Command = append(lines, x.KeptOffBy+" powered it off"), "muster machine power on "+x.ServerUUID
	}
	step.Detail = strings.Join(append([]string{fmt.Sprintf("%d of %d verified", erased, len(x.Erasures))}, lines...), "; ")
	return step
}

func (in *ErasureInput) shutDownStep() api.ExpungeStep {
	x, p := in.Erasure, &in.Power
	seenOff := !x.IsOpen() && x.BootedAt != nil && p.State == api.PowerOff && !p.ObservedAt.Before(*x.EndedAt)
	step := in.step(api.StepShutDown, seenOff || x.PoweredOffAt != nil)
	switch {
	case seenOff:
		step.Detail = "its BMC reports it off"
	case x.PoweredOffAt != nil:
		step.Detail = "it was told to power itself off"
	case !x.IsOpen() && in.eraseStep().State == api.StepDone && in.Now.Sub(*x.EndedAt) < shutDownTime:
		step.State = api.StepWaiting
	}
	return step
}
