package inventory

import (
	"fmt"

	"muster.internal/api"
)

// MaxControllers limits the controllers without a driver in one hardware report.
const MaxControllers = 64

// MaxPCIDevices limits api.Hardware.PCI.
const MaxPCIDevices = 256

// MissingDrivers returns a warning for each controller that has no driver.
func MissingDrivers(controllers []api.Controller) (warnings []string) {
	for _, c := range controllers {
		hidden := "disks"
		if c.Kind == "network" {
			hidden = "ports"
		}
		warnings = append(warnings, fmt.Sprintf("%s controller %s at %s has no driver, so its %s are not listed; "+
			"build the image with --kernel generic, a newer --release, --module or --firmware", c.Kind, c.Part, c.Address, hidden))
	}
	return warnings
}
