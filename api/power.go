package api

// A PowerState is what a machine's BMC reports about its power.
type PowerState string

const (
	PowerOn            PowerState = "on"
	PowerOff           PowerState = "off"
	PowerTransitioning PowerState = "transitioning"
	// PowerUnknown stands for no answer and for an answer that muster does not understand.
	// It never counts as off.
	PowerUnknown PowerState = "unknown"
)

// A BootDevice is where a machine's firmware looks first on its next boot.
type BootDevice string

const (
	BootDeviceNetwork BootDevice = "network" // PXE
	BootDeviceDisk    BootDevice = "disk"
	BootDeviceSetup   BootDevice = "setup" // the firmware's own menu
)

// BootDevices lists every BootDevice.
var BootDevices = []BootDevice{BootDeviceNetwork, BootDeviceDisk, BootDeviceSetup}

// A BMCProtocol is how muster talks to a BMC.
type BMCProtocol string

const (
	BMCRedfish BMCProtocol = "redfish"
	BMCIPMI    BMCProtocol = "ipmi" // IPMI 2.0 (RMCP+)
)
