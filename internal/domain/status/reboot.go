package status

import (
	"fmt"
	"time"

	"muster.internal/api"
)

// RebootNotice is how long a reboot that nobody requested remains an attention item.
const RebootNotice = 24 * time.Hour

// checkReboots adds an item for the recent reboots of a node that muster did not request. The argument name
// identifies the node in suggested commands.
func (f *fleetFacts) checkReboots(l *itemList, v *api.MachineView, node subject, name string) {
	times := f.UnrequestedReboots[v.NodeID]
	if len(times) == 0 {
		return
	}
	back := times[len(times)-1].UTC().Format("2006-01-02 15:04 UTC")
	message := "rebooted without a request from muster, and was back at " + back
	if len(times) > 1 {
		message = fmt.Sprintf("rebooted %d times without a request from muster, and was last back at %s", len(times), back)
	}
	if v.BMC != "" {
		message += "; muster machine logs " + name + " --bmc shows what its BMC logged"
	}
	l.add(api.AttentionUnrequestedReboot, node, message, "machine logs "+name+" --previous")
}
