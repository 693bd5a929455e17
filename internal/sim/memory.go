package sim

import "muster.internal/api"

// A MemoryFault is a lasting fault of a DIMM. The DIMM reports its errors again in every boot.
type MemoryFault string

const (
	MemoryCorrected   MemoryFault = "corrected"
	MemoryUncorrected MemoryFault = "uncorrected"
	MemoryRemoved     MemoryFault = "removed" // the last DIMM in Machine.Parts is missing; no effect if Parts is nil
)

// MemoryFaults lists every fault.
var MemoryFaults = []MemoryFault{MemoryCorrected, MemoryUncorrected, MemoryRemoved}

// memoryErrors returns the ECC errors that the machine's kernel has counted in this boot.
func (m *Machine) memoryErrors() *api.MemoryErrors {
	e := &api.MemoryErrors{Controllers: 1}
	dimm := api.MemoryCounter{Location: "mc0/dimm1", Label: "A2"}
	switch m.Faults.Memory {
	case MemoryCorrected:
		dimm.Corrected = 412
	case MemoryUncorrected:
		dimm.Uncorrected = 1
	default:
		return e
	}
	e.BootID = m.PublicKey() // the public key can serve as a boot ID, because it is new in each boot
	e.Counters = []api.MemoryCounter{dimm}
	return e
}
