package busclient

import (
	"encoding/json"

	"muster.internal/internal/proto/setup"
)

// Progress reports the progress of script id to the booter. It is best effort: a report
// that cannot be sent is dropped, and it blocks for at most one write timeout.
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
