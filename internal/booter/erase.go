package booter

import (
	"context"
	"encoding/json"
	"net/http"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/boot"
)

// erasureKeyTimeout limits how long a machine waits for the control plane before it asks again.
const erasureKeyTimeout = 8 * time.Second

// serveErasure answers 404 unless the machine's erasure is due. An agent whose node has left
// polls it to learn when to reboot; those requests are not traced. After that boot, the machine
// passes the hash of a new key, and learns where to use the key.
func (b *Booter) serveErasure(w http.ResponseWriter, r *http.Request, q *fileRequest) {
	hash := r.URL.Query().Get("key")
	switch {
	case !q.own || r.Method != http.MethodGet:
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

// serveMode tells an agent what a network boot would start now. It answers any
// address, because the system of a cloud image may have another. The requests are not traced.
func serveMode(w http.ResponseWriter, r *http.Request, q *fileRequest) {
	if d, _ := q.decide(boot.Start); d.Serve {
		writeText(w, r, []byte(d.Mode.String()+"\n"))
	} else {
		writeError(w, http.StatusNotFound, d.Why())
	}
}
