package hardware

import (
	"io/fs"
	"net/netip"
	"strings"
	"time"

	"muster.internal/internal/host/tool"
)

// readBMCAddress returns the BMC's IPv4 address, or "" without a BMC or without ipmitool.
func readBMCAddress(sys fs.FS) string {
	if devices, _ := fs.ReadDir(sys, "class/ipmi"); len(devices) == 0 {
		return ""
	}
	// The error is ignored, because ipmitool can print the address and then fail on a later setting that
	// the BMC does not support.
	out, _ := tool.Run([]string{"ipmitool", "lan", "print"}, 10*time.Second, nil)
	return parseBMCAddress(out)
}

func parseBMCAddress(lanPrint string) string {
	for line := range strings.Lines(lanPrint) {
		name, value, _ := strings.Cut(line, ":")
		if strings.TrimSpace(name) != "IP Address" {
			continue
		}
		if addr, err := netip.ParseAddr(strings.TrimSpace(value)); err == nil && addr.IsGlobalUnicast() {
			return addr.String()
		}
	}
	return ""
}
