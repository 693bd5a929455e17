package booter

import (
	"net/http"

	"muster.internal/api"
)

// serveLocalBoot tells a machine that has booted from its disks whether it may continue. The machine
// has to ask, because its firmware falls back to the disks when the booter ignores it, so ignoring a
// machine does not stop it from booting. A machine without a boot record may continue, because this
// booter may not have received the boot records from the control plane yet.
func serveLocalBoot(w http.ResponseWriter, r *http.Request, q *fileRequest) {
	switch m := q.machine; {
	case m != nil && m.IsInRescue(q.b.now()):
		writeError(w, http.StatusConflict, "this machine is due to boot in rescue mode")
	case m != nil && m.Erase:
		writeError(w, http.StatusConflict, "this machine is due to be erased")
	case m != nil && m.State != api.Enrolled:
		writeError(w, http.StatusConflict, "the boot record of "+q.mac.String()+" is "+string(m.State))
	default:
		writeText(w, r, []byte("ok\n"))
	}
}
