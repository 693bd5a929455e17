package busclient

import (
	"encoding/json"

	"muster.internal/internal/proto/setup"
)

// Progress tells the booter how far the script with the given ID has come. A report that cannot be
// sent is not retried, so Progress blocks for at most one write timeout.
func (a *Agent) Progress(id string, p setup.Progress) error {
	a.mu.Lock()
	c := a.conn
	a.mu.Unlock()
	if c == nil {
		return ErrClosed
	}
	b, err := json.Marshal(p)
	if err != nil {
		return err
	}
	return c.Publish("ur.progress."+a.UUID+"."+id, b)
}
