package explain

import (
	"fmt"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/boot"
)

// BootStage describes a machine's last boot request, or returns "" if it has made none after the given
// time. Unlike x.Summary, the text does not say how long ago that was, so it changes only when the boot
// advances.
func BootStage(x api.BootExplanation, since time.Time) string {
	steps := slices.DeleteFunc(slices.Clone(x.Steps), func(s api.ExplainedStep) bool {
		// Messages such as a DHCP RELEASE, or requests from the operating system, are not part of a boot.
		return s.Reason == boot.MessageType.String() || s.Reason == boot.NotPXE.String()
	})
	if len(steps) == 0 {
		return ""
	}
	s := steps[len(steps)-1]
	if !s.At.After(since) {
		return ""
	}
	var stage string
	switch {
	case !s.Serve:
		stage = fmt.Sprintf("its %s request was not answered: %s", s.Via, s.Message)
	case s.Via == boot.DHCP.String():
		stage = "it has asked for an address"
	case s.Outcome == "", s.Outcome == "aborted":
		// Firmware often asks for a file's size and aborts that transfer, before it downloads the file.
		stage = "it is downloading " + s.Request
	case s.Outcome == "done":
		stage = "it has downloaded " + s.Request
	default:
		stage = "its download of " + s.Request + " failed"
	}
	if x.Verdict == api.BootStuck || x.Verdict == api.BootLoop {
		stage += "; it seems to be stuck, see muster boot explain " + x.MAC
	}
	return stage
}
