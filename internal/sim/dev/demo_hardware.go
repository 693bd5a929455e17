package dev

import (
	"fmt"

	"muster.internal/internal/sim"
)

// Hardware returns machine n of "muster dev", with the parts that a comparison needs. Machines with other disks
// are of another model, so that only SIM00011 and SIM00013 differ from their peers.
func Hardware(n int) *sim.Machine {
	m := sim.Hardware(n)
	m.Equip(0)
	switch {
	case n%4 == 0:
		m.Product = "Simulated Edge"
	case n%4 == 2:
		m.Product = "Simulated 2U"
	case n == 11:
		m.RemoveDIMM("A7")
	case n == 13:
		misconfigure(m)
	}
	return m
}

func misconfigure(m *sim.Machine) {
	m.Parts.Settings["LogicalProc"], m.Parts.PCI[1].Link.Width = "Disabled", 4
}

const demoRacks = 3

// DemoOddNode differs from the others of its model.
const DemoOddNode = "r3-n02"

// demoWornNode has a DIMM with corrected errors, which is a condition.
const demoWornNode = "r1-n03"

// A demoModel is the hardware that the demo fleet uses for one role.
type demoModel struct {
	role, product   string
	cpus, memoryGiB int64
	disks           int
	diskBytes       int64
	ssd             bool
}

// demoRack lists the machines that are in service in each rack, from the first slot.
var demoRack = []demoModel{
	{"compute", "Compute 1U Gen3", 64, 256, 2, 1920e9, true},
	{"compute", "Compute 1U Gen3", 64, 256, 2, 1920e9, true},
	{"compute", "Compute 1U Gen2", 32, 128, 2, 960e9, true},
	{"cache", "Compact 1U", 16, 64, 1, 480e9, true},
	{"storage", "Storage 2U Flash", 48, 192, 4, 7680e9, true},
	{"storage", "Storage 2U Capacity", 32, 192, 8, 16e12, false},
}

// A demoMachine is a machine of the demo fleet. Its name is also its hostname.
type demoMachine struct {
	hw     *sim.Machine
	labels map[string]string // nil for a machine that is left awaiting setup
	spares []string          // serial numbers of the disks that stay unused, to replace others
}

// demoMachines returns the demo fleet. The last slot of each rack has a new machine.
// These are the first three of sim.Hardware, which the documentation refers to. The second
// differs by its disks, and the third has old data on one.
func demoMachines() (all []demoMachine) {
	for rack := 1; rack <= demoRacks; rack++ {
		name := func(slot int) string { return fmt.Sprintf("r%d-n%02d", rack, slot) }
		for i, model := range demoRack {
			hw := sim.Hardware(100*rack + i + 1)
			hw.Name, hw.Product, hw.CPUs, hw.MemoryMiB, hw.Disks = name(i+1), model.product, model.cpus, model.memoryGiB<<10, nil
			hw.Cable(rack, i+1)
			hw.AddDisks(model.disks, model.diskBytes, model.ssd)
			hw.Equip(0)
			switch hw.Name {
			case DemoOddNode:
				misconfigure(hw)
			case demoWornNode:
				hw.Faults.Memory = sim.MemoryCorrected
			}
			machine := demoMachine{hw: hw, labels: map[string]string{"rack": fmt.Sprint("r", rack), "role": model.role}}
			if model.role == "storage" {
				hw.AddDisks(1, model.diskBytes, model.ssd)
				machine.spares = []string{hw.Disks[model.disks].Serial}
			}
			all = append(all, machine)
		}
		hw := sim.Hardware(rack)
		hw.Name = name(len(demoRack) + 1)
		hw.Cable(rack, len(demoRack)+1)
		hw.Equip(0)
		all = append(all, demoMachine{hw: hw})
	}
	return all
}
