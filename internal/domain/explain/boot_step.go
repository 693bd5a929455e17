package explain

import (
	"fmt"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/boot"
)

// DescribeRequest summarizes a DHCP message and its sender.
func DescribeRequest(f *api.BootFirmware) string {
	s := f.Message + " from " + f.Stage.String() + ", " + f.Name
	if f.Class != "" {
		s += ", class " + f.Class
	}
	if f.Server != "" {
		s += ", to server " + f.Server
	}
	if f.RequestedAddress != "" {
		s += ", for " + f.RequestedAddress
	}
	return s
}

// StepResult summarizes the response to a boot request.
func StepResult(s api.ExplainedStep, formatSize func(bytes int64) string) string {
	if s.Via == "DHCP" && s.Quirk != "" {
		// A quirk is a workaround for the machine's firmware. Describe the step without it, and then
		// append its name.
		quirk := s.Quirk
		s.Quirk = ""
		return StepResult(s, formatSize) + ", quirk " + quirk
	}
	if !s.Serve {
		return SummarizeVerdict(s.BootVerdict) + prefixed(": ", s.Detail)
	}
	switch {
	case s.Via == "DHCP" && s.Loader != "":
		return strings.TrimPrefix(s.Address+", load "+s.Loader, ", ") // in proxy DHCP mode, the address is empty
	case s.Via == "DHCP" && s.Stage == boot.Start.String():
		return strings.TrimPrefix(s.Address+", load start.ipxe", ", ")
	case s.Via == "DHCP":
		return s.Address
	case s.Outcome == "":
		return "in progress"
	case s.Outcome == "done" && s.Size > 0:
		return fmt.Sprintf("done, %s in %s", formatSize(s.Size), formatMillis(s.Millis))
	case s.Outcome == "cut":
		return fmt.Sprintf("interrupted after %s of %s", formatSize(s.Sent), formatSize(s.Size))
	case s.Outcome == "aborted": // the firmware only asked for the file's size, and then ended the transfer
		return "size only"
	}
	return strings.ReplaceAll(s.Outcome, "_", " ") + prefixed(": ", s.Detail)
}

// OtherResult summarizes the response to a request for a machine's boot files that did not come from that
// machine's IP address. The booter does not record how such a transfer ends.
func OtherResult(s api.ExplainedStep) string {
	if s.Serve {
		return "served"
	}
	return SummarizeVerdict(s.BootVerdict) + prefixed(": ", s.Detail)
}

func formatMillis(ms int64) string {
	if ms < 1000 {
		return fmt.Sprintf("%d ms", ms)
	}
	return fmt.Sprintf("%.1f s", float64(ms)/1000)
}
