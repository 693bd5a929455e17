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

// serveErasure answers a machine's questions about its erasure, with 404 unless one is due. These
// requests are not traced.
//
// The agent of a removed node polls without a key, to learn when to reboot for the erasure. After
// that boot, the machine sends the hash of a new key. The booter registers the hash with the
// control plane, and responds with how to contact the control plane.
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
// reserved address. The requests are not traced.
func serveMode(w http.ResponseWriter, r *http.Request, q *fileRequest) {
	if d, _ := q.decide(boot.Start); d.Serve {
		writeText(w, r, []byte(d.Mode.String()+"\n"))
	} else {
		writeError(w, http.StatusNotFound, d.Why())
	}
}
