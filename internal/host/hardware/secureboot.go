package hardware

import (
	"io/fs"

	"muster.internal/api"
)

// efiGlobalVariable is the vendor GUID of the variables that UEFI 2.10, §3.3 defines.
const efiGlobalVariable = "8be4df61-93ca-11d2-aa0d-00e098032b8c"

// secureBootState reads the firmware's SecureBoot variable. It returns "" if the variables
// cannot be read.
func secureBootState(sys fs.FS) api.SecureBootState {
	if !Exists(sys, "firmware/efi") {
		if Exists(sys, "firmware/dmi") {
			return api.SecureBootOff // the machine booted with a legacy BIOS
		}
		return "" // a container hides the firmware
	}
	if b, err := fs.ReadFile(sys, "firmware/efi/efivars/SecureBoot-"+efiGlobalVariable); err == nil {
		// A variable's value follows four bytes of attributes.
		if len(b) == 5 && b[4] == 1 {
			return api.SecureBootOn
		}
		return api.SecureBootOff
	}
	if others, _ := fs.ReadDir(sys, "firmware/efi/efivars"); len(others) > 0 {
		return api.SecureBootOff // other variables are readable, so the firmware does not support Secure Boot
	}
	return ""
}
