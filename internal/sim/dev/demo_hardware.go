package dev

import (
	"fmt"

	"muster.internal/internal/sim"
)

// Hardware returns machine n of "muster dev", with the detailed parts that muster needs to compare
// machines of the same model. Machines with different disk layouts get different product names, so
// that muster does not compare them. Only machine 11, which lacks a DIMM, and machine 13, which is
// misconfigured, differ from the other machines of their model.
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

// misconfigure turns hyper-threading off in the BIOS, and halves the PCIe link width of the network card.
func misconfigure(m *sim.Machine) {
	m.Parts.Settings["LogicalProc"] = "Disabled"
	m.Parts.PCI[1].Link.Width = 4
}

const demoRacks = 3

// DemoOddNode is the hostname of the demo node whose hardware differs from the other machines of its
// model.
const DemoOddNode = "r3-n02"

// demoWornNode is the hostname of the demo node that reports corrected memory errors as a hardware fault.
const demoWornNode = "r1-n03"

// A demoModel is the hardware that the demo fleet uses for one role.
type demoModel struct {
	role, product   string
	cpus, memoryGiB int64
	disks           int
	diskBytes       int64
	ssd             bool
}

// demoRack lists, in slot order, the machines that are in service in each rack.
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
	spares []string          // serial numbers of the disks that stay out of the pool, to replace failed disks
}

// demoMachines returns the demo fleet. The last slot of each rack holds a machine that awaits setup.
// Those are machines 1 to 3 of sim.Hardware, which the documentation refers to: machine 2 has a
// different disk layout, and machine 3 has old data on one disk.
func demoMachines() (all []demoMachine) {
	for rack := 1; rack <= demoRacks; rack++ {
		name := func(slot int) string { return fmt.Sprintf("r%d-n%02d", rack, slot) }
		for i, model := range demoRack {
			hw := sim.Hardware(100*rack + i + 1)
			hw.Name = name(i + 1)
			hw.Product = model.product
			hw.CPUs = model.cpus
			hw.MemoryMiB = model.memoryGiB << 10
			hw.Cable(rack, i+1)
			hw.Disks = nil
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
