package booter

import (
	"context"
	"net"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"sync/atomic"
	"testing"
	"time"

	"muster.internal/internal/testbed"
)

// A lingeringConn records whether it was closed with a reset.
type lingeringConn struct {
	net.Conn
	noLinger, wasReset atomic.Bool
}

var grubAddress = netip.MustParseAddrPort("10.77.0.101:21550")

func (c *lingeringConn) RemoteAddr() net.Addr { return net.TCPAddrFromAddrPort(grubAddress) }

func (c *lingeringConn) SetLinger(seconds int) error {
	c.noLinger.Store(seconds == 0)
	return nil
}

func (c *lingeringConn) Close() error {
	c.wasReset.Store(c.noLinger.Load())
	return nil
}

func TestGRUBLeavesNoConnectionForItsNextBoot(t *testing.T) {
	const script, kernel = "/boot/52:54:00:77:00:01/script.grub", "/boot/52-54-00-77-00-01/file/00"
	for name, c := range map[string]struct {
		agent                string
		paths                []string
		whenIdle, atNextBoot bool
	}{
		"script":                   {"GRUB 2.06", []string{script}, true, true},
		"kernel":                   {"GRUB 2.06", []string{kernel}, false, true},
		"kernel after the script":  {"GRUB 2.06", []string{script, kernel}, false, true},
		"firmware's own download":  {"UefiHttpBoot/1.0", []string{kernel}, false, false},
		"script, without an agent": {"", []string{script}, true, true},
	} {
		testbed.Synctest(t, func(t *testing.T) {
			var g grubConns
			conn := new(lingeringConn)
			for _, path := range c.paths {
				r := httptest.NewRequestWithContext(context.WithValue(t.Context(), connKey{}, conn), http.MethodGet, path, nil)
				r.Header.Set("User-Agent", c.agent)
				g.onConnState(conn, http.StateActive)
				g.noteRequest(r)
				g.onConnState(conn, http.StateIdle)
			}
			time.Sleep(2 * grubScriptTime)
			g.resetAllFrom(grubAddress.Addr().Next())
			whenIdle := conn.wasReset.Load()
			g.resetAllFrom(grubAddress.Addr())
			if atNextBoot := conn.wasReset.Load(); whenIdle != c.whenIdle || atNextBoot != c.atNextBoot {
				t.Errorf("%s: reset when idle: %v, at the next boot: %v", name, whenIdle, atNextBoot)
			}
			g.onConnState(conn, http.StateClosed)
			if len(g.open) > 0 {
				t.Errorf("%s: the closed connection is still tracked", name)
			}
		})
	}
}
