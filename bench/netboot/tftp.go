//go:build linux

package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"time"

	"muster.internal/bench/measure"
	"muster.internal/internal/proto/tftp"
)

const (
	tftpSize  = 1 << 20
	tftpBlock = 1468 // fills an Ethernet frame, and is the size that firmware requests
)

// benchTFTP compares the booter with other TFTP servers on downloads of a 1 MiB boot loader, at each
// window size that firmware uses. It then checks that the booter serves 500 clients at once.
func (b *bench) benchTFTP(ctx context.Context) ([]comparison, error) {
	loader := testBytes(tftpSize)
	booter, _, err := b.prepareBooter("muster", 10, loader, []byte("an initrd"))
	if err != nil {
		return nil, err
	}
	root := filepath.Join(b.dir, "tftp-root")
	if err := os.MkdirAll(root, 0o755); err != nil {
		return nil, err
	}
	if err := os.WriteFile(filepath.Join(root, "snponly.efi"), loader, 0o644); err != nil {
		return nil, err
	}
	peers := map[string][]server{
		"atftpd": installedPeers([]server{{name: "atftpd", args: []string{
			"atftpd", "--daemon", "--no-fork", "--user", "root.root", "--bind-address", serverIP,
			"--maxthread", "1000", "--logfile", filepath.Join(b.dir, "atftpd.txt"), root,
		}}}),
		"dnsmasq": installedPeers([]server{{name: "dnsmasq", args: []string{
			"dnsmasq", "-k", "--port=0", "--interface=s0", "--bind-interfaces", "--enable-tftp", "--tftp-root=" + root,
			"--tftp-max=1000", "--user=root", "-C", "/dev/null", "-x", filepath.Join(b.dir, "dnsmasq.pid"),
		}}}),
	}
	name := func(s server) string {
		if s.name == "muster" {
			return strings.ReplaceAll(macText(0), ":", "-") + "/snponly.efi"
		}
		return "snponly.efi"
	}
	ready := func(s server) bool {
		return b.fetchTFTP(name(s), 0, 500*time.Millisecond, loader) == nil
	}
	loads := func(clients, window int) workload {
		return func(t *serverRun, r *result) (done, failed int, took time.Duration, err error) {
			began := time.Now()
			errs := make([]error, clients)
			var wg sync.WaitGroup
			for i := range clients {
				wg.Go(func() { errs[i] = b.fetchTFTP(name(t.server), window, 30*time.Second, loader) })
			}
			wg.Wait()
			took = time.Since(began)
			for _, e := range errs {
				if e != nil {
					failed++
					err = e
				}
			}
			if failed == clients {
				return 0, failed, took, err
			}
			return clients - failed, failed, took, nil
		}
	}
	var all []comparison
	for _, c := range []struct {
		clients, window int
		what            string
		peer            string // the server to compare with
	}{
		{100, 16, "window 16", "atftpd"},
		{100, 4, "window 4", "atftpd"},
		{100, 0, "no window", "dnsmasq"},
		{500, 16, "window 16", ""},
	} {
		cmp := newComparison("TFTP, "+c.what, fmt.Sprintf("1 MiB, %d clients at once", c.clients), "CPU ms")
		if err := b.compare(ctx, cmp, append([]server{booter}, peers[c.peer]...), ready, loads(c.clients, c.window), 1e3); err != nil {
			return all, err
		}
		switch {
		case c.clients == 500:
			cmp.addGoal(measure.Goal{What: "failures among 500 clients", Measured: float64(cmp.resultFor("muster").Failed)})
		case c.window == 16:
			cmp.addCPUGoal(0.4, "muster", "atftpd")
		case c.window == 4:
			cmp.addCPUGoal(0.65, "muster", "atftpd")
		default:
			cmp.addCPUGoal(1.5, "muster", "dnsmasq")
		}
		all = append(all, *cmp)
	}
	return all, nil
}

// fetchTFTP downloads a file as firmware does (RFC 1350, 2347, 2348, 7440) and verifies
// that its content equals want. window is the number of blocks per acknowledgment to ask for, or 0
// to leave that option out.
func (b *bench) fetchTFTP(name string, window int, timeout time.Duration, want []byte) error {
	var conn *net.UDPConn
	if err := b.inLoadNamespace(func() (err error) {
		conn, err = net.ListenUDP("udp4", &net.UDPAddr{IP: net.ParseIP(loadIP)})
		return err
	}); err != nil {
		return err
	}
	defer conn.Close()
	request := tftp.Request{Name: name, Mode: "octet", BlkSize: tftpBlock, Window: window, TSize: true}
	server := netip.AddrPortFrom(netip.MustParseAddr(serverIP), 69)
	got, err := receiveTFTP(conn, server, request, timeout, len(want))
	if err != nil {
		return fmt.Errorf("%s: %w", name, err)
	}
	if !bytes.Equal(got, want) {
		return fmt.Errorf("%s: wrong content", name)
	}
	return nil
}

// receiveTFTP sends a request to a server, and returns the file, which may have up to size bytes.
func receiveTFTP(conn *net.UDPConn, server netip.AddrPort, request tftp.Request, timeout time.Duration, size int) ([]byte, error) {
	receiver := tftp.NewReceiver(request, int64(size))
	receiver.Data = make([]byte, 0, size)   // a growing buffer would take CPU time from the server
	out := tftp.AppendRequest(nil, request) // the next packet to send, if any
	in := make([]byte, 4+tftpBlock)
	answered := false
	for end := time.Now().Add(timeout); time.Now().Before(end); {
		if len(out) > 0 {
			if _, err := conn.WriteToUDPAddrPort(out, server); err != nil {
				return nil, err
			}
		}
		if receiver.Done {
			return receiver.Data, nil
		}
		conn.SetReadDeadline(time.Now().Add(min(time.Second, timeout)))
		n, from, err := conn.ReadFromUDPAddrPort(in)
		if errors.Is(err, os.ErrDeadlineExceeded) {
			if answered { // otherwise out still holds the request
				out = receiver.Timeout(out[:0])
			}
			continue
		}
		if err != nil {
			return nil, err
		}
		out = out[:0]
		// The server answers from a new port, which then identifies the transfer.
		if answered && from != server {
			continue
		}
		server, answered = from, true
		packet, err := tftp.Parse(in[:n])
		if err != nil {
			return nil, err
		}
		if out, err = receiver.Receive(out, packet); err != nil {
			return nil, err
		}
	}
	return nil, fmt.Errorf("timed out after %v with %d bytes", timeout, len(receiver.Data))
}
