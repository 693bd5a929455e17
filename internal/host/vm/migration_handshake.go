package vm

import (
	"net"
	"slices"
	"sync"
)

// maxHandshakes limits the connections of callers that have not proved an identity yet.
const maxHandshakes = 64

// handshakes holds the connections that are not authorized yet, oldest first.
type handshakes struct {
	mu      sync.Mutex
	pending []net.Conn
}

func callerOf(c net.Conn) string {
	host, _, _ := net.SplitHostPort(c.RemoteAddr().String())
	return host
}

// add counts c as a pending handshake. If there are then more than maxHandshakes, it closes the oldest
// connection of the remote address with the most pending connections. A caller that floods the port
// thus displaces only its own connections.
func (h *handshakes) add(c net.Conn) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.pending = append(h.pending, c)
	if len(h.pending) <= maxHandshakes {
		return
	}
	counts, most := map[string]int{}, 0
	for _, o := range h.pending {
		caller := callerOf(o)
		counts[caller]++
		most = max(most, counts[caller])
	}
	i := slices.IndexFunc(h.pending, func(o net.Conn) bool { return counts[callerOf(o)] == most })
	h.pending[i].Close()
	h.pending = slices.Delete(h.pending, i, i+1)
}

// remove stops counting c, whose handshake has ended. It does not close c.
func (h *handshakes) remove(c net.Conn) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.pending = slices.DeleteFunc(h.pending, func(o net.Conn) bool { return o == c })
}
