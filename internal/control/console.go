package control

import (
	"errors"
	"fmt"
	"net"
	"net/http"

	"muster.internal/api"
	"muster.internal/internal/control/console"
	"muster.internal/internal/sys/safego"
)

// ServeLocalConsole also serves the web console on l, without TLS, until the control plane
// is closed. It is for "muster dev", where a browser must not warn about the certificate,
// so l must be on a loopback address. Call it once, after Start.
func (c *Control) ServeLocalConsole(l net.Listener) error {
	if !console.IsLoopback(l.Addr().String()) {
		return fmt.Errorf("cannot serve the console on %s without TLS: it is not a loopback address", l.Addr())
	}
	s := c.server
	s.localConsole = c.conns.NewServer(s.console.LoopbackHandler(), nil)
	safego.Go(&s.done, func() {
		if err := s.localConsole.Serve(c.conns.Wrap(l)); !errors.Is(err, http.ErrServerClosed) {
			c.cfg.Log.Error("the local console has stopped", "error", err)
		}
	})
	return nil
}

// NewSignInLink returns a path that signs a browser in to the console with token t, once.
// Call it after Start.
func (c *Control) NewSignInLink(t api.Token) string { return c.server.console.NewSignInLink(t) }
