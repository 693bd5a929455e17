package explain

import "muster.internal/api"

// UnstoppableSetup says what the cancellation of a machine's running setup can no longer stop, and what the
// operator can still do. It returns "" if the setup has not begun, so that the disks would stay unchanged.
func UnstoppableSetup(r api.Registration) string {
	const cannotStop = "the setup has been sent to the machine and cannot be stopped, because "
	const powerOff = "; it may still erase the approved disks, unless you power the machine off"
	switch r.SetupPermit {
	case api.PermitWrite:
		return "the machine already had permission to write to the approved disks, so their contents may be lost; " +
			"it stops at its next safe point, and must be restarted before you approve it again"
	case api.PermitReboot:
		return "the machine has already overwritten the approved disks, and its reboot cannot be stopped; it returns to await a new approval"
	case api.PermitUnasked:
		if r.DiskLayout != nil && r.DiskLayout.PublicKey == "" {
			return cannotStop + "SmartOS's stock agent cannot ask for permission" + powerOff
		}
		return cannotStop + "its boot image or its booter is too old to ask for permission" + powerOff
	}
	return ""
}
