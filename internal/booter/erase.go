package booter

import (
	"context"
	"encoding/json"
	"net/http"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/boot"
)

// erasureKeyTimeout limits the call that registers an erasure key with the control plane. After a
// timeout, the machine gets an error and asks again.
const erasureKeyTimeout = 8 * time.Second

// serveErasure answers a machine that asks whether it is to erase its disks. It responds with 404
// if not. These requests are not recorded in the machine's boot trace.
//
// The agent of a removed node polls without the parameter "key", to learn when to reboot for the
// erasure. After that reboot, the machine generates a key with which to authenticate its erasure
// reports, and sends the key's hash. The booter registers the hash with the control plane, and
// responds with the control plane's addresses and CA.
func (b *Booter) serveErasure(w http.ResponseWriter, r *http.Request, q *fileRequest) {
	hash := r.URL.Query().Get("key")
	switch {
	case !q.fromMachine || r.Method != http.MethodGet:
		writeError(w, http.StatusForbidden, "this request must be a GET from the machine's own address")
	case q.machine == nil || !q.machine.Erase:
		writeError(w, http.StatusNotFound, "no erasure is due")
	case hash == "":
		writeText(w, r, []byte("due\n"))
	default:
		ctx, cancel := context.WithTimeout(r.Context(), erasureKeyTimeout)
		defer cancel()
		contact, err := b.cfg.Control.RegisterErasureKey(ctx, q.mac.String(), api.ErasureKeyRequest{Booter: b.cfg.Name, KeyHash: hash})
		if err != nil {
			writeError(w, http.StatusServiceUnavailable, "cannot register the erasure key: "+err.Error())
			return
		}
		text, _ := json.Marshal(contact)
		writeText(w, r, text)
	}
}

// serveMode responds with the mode in which the machine would boot from the network now. It answers
// any source address, because a system installed from a cloud image may not use the machine's
// reserved address. These requests are not recorded in the machine's boot trace.
func serveMode(w http.ResponseWriter, r *http.Request, q *fileRequest) {
	if d, _ := q.decide(boot.Start); d.Serve {
		writeText(w, r, []byte(d.Mode.String()+"\n"))
	} else {
		writeError(w, http.StatusNotFound, d.Why())
	}
}
