package dev

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"

	"muster.internal/api"
	"muster.internal/internal/domain/step"
	"muster.internal/internal/host/burnjob"
	"muster.internal/internal/host/stepjob"
	"muster.internal/internal/sim"
)

// A Step is a simulated operator's step. Its functions stand for its programs, and return their exit status.
type Step struct {
	api.Step
	Check, Run func(hw *sim.Machine, out io.Writer) int
	// Hold, unless it is nil, delays Run until it returns. ctx ends when the machine loses its power.
	Hold func(ctx context.Context)
}

// The simulated results of ExampleSteps.
const (
	volumeModel = "RAID1 Volume"
	newBIOS     = "2.9.0"
)

// ExampleSteps returns the steps that the enrollment image of "muster dev" has.
func ExampleSteps() []Step {
	return []Step{{
		Step: api.Step{
			Name: "bios-" + newBIOS, Description: "Update the BIOS to " + newBIOS, TimeoutSeconds: 1800, Reboot: true,
			Hardware: api.StepHardware{Vendor: "Muster*", Product: "Simulated 1U"},
		},
		Check: checkBIOS, Run: stageBIOS,
	}, {
		Step: api.Step{
			Name: "raid1", Description: "Mirror the first two drives", TimeoutSeconds: 600,
			Hardware: api.StepHardware{PCI: "1000:00e6:1028:*"},
		},
		Check: checkVolume, Run: createVolume,
	}}
}

func checkBIOS(hw *sim.Machine, out io.Writer) int {
	if hw.Parts == nil {
		fmt.Fprintln(out, "error: cannot read the BIOS version")
		return 2
	}
	fmt.Fprintln(out, "BIOS version", hw.Parts.BIOSVersion)
	if hw.Parts.BIOSVersion != newBIOS {
		return step.ExitNeeded
	}
	return 0
}

func stageBIOS(hw *sim.Machine, out io.Writer) int {
	hw.Parts.StagedBIOS = newBIOS
	fmt.Fprintln(out, "BIOS", newBIOS, "is staged for the next boot")
	return 0
}

func checkVolume(hw *sim.Machine, _ io.Writer) int {
	if slices.ContainsFunc(hw.Disks, func(d api.Disk) bool { return d.Model == volumeModel }) {
		return 0
	}
	return step.ExitNeeded
}

// createVolume replaces the first two disks with an empty volume.
func createVolume(hw *sim.Machine, out io.Writer) int {
	if len(hw.Disks) < 2 {
		fmt.Fprintln(out, "error: RAID 1 needs two drives")
		return 3
	}
	first, second := hw.Disks[0], hw.Disks[1]
	volume := api.Disk{
		Path: first.Path, Vendor: first.Vendor, Model: volumeModel, Serial: hw.Serial + "-V1",
		Size: min(first.Size, second.Size), Transport: "SCSI", SSD: first.SSD,
	}
	hw.Disks = slices.Replace(hw.Disks, 0, 2, volume)
	fmt.Fprintln(out, "created a volume from", first.Serial, "and", second.Serial)
	return 0
}

// A steppingMachine implements stepjob.Machine for one boot, which ends with ctx.
type steppingMachine struct {
	m   *machine
	ctx context.Context
}

// newStepRunner returns the real agent's runner of steps, for the boot that ends with ctx.
func (m *machine) newStepRunner(ctx context.Context, burnIn *burnjob.Runner, log func(string)) *stepjob.Runner {
	c := stepjob.Config{Machine: steppingMachine{m, ctx}, BurnIn: burnIn, Log: log}
	for _, simulated := range m.steps {
		c.Steps = append(c.Steps, simulated.Step)
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	c.BootKey = m.hw.Facts(api.Build).PublicKey
	return stepjob.NewRunner(ctx, c)
}

func (steppingMachine) Prepare(context.Context) (func(), error) { return func() {}, nil }
func (steppingMachine) FindOrphan() func(io.Writer)             { return nil }

func (s steppingMachine) Disks() ([]api.Disk, error) {
	s.m.mu.Lock()
	defer s.m.mu.Unlock()
	return s.m.hw.Survey()
}

func (s steppingMachine) Run(name, program string, out io.Writer) (int, error) {
	simulated := s.m.steps[slices.IndexFunc(s.m.steps, func(s Step) bool { return s.Name == name })]
	if program == step.RunProgram && simulated.Hold != nil {
		simulated.Hold(s.ctx)
	}
	s.m.mu.Lock()
	defer s.m.mu.Unlock()
	if s.ctx.Err() != nil {
		return 0, errors.New("the machine has lost its power")
	}
	if program == step.CheckProgram {
		return simulated.Check(s.m.hw, out), nil
	}
	exitStatus := simulated.Run(s.m.hw, out)
	return exitStatus, s.m.save()
}
