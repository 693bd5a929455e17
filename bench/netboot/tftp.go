//go:build linux

package main

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"time"
)

const (
	tftpSize  = 1 << 20
	tftpBlock = 1468 // fills an Ethernet frame, and is the size that firmware requests
)

// These are the opcodes of the TFTP packets that a server sends.
const (
	tftpData      = 3
	tftpError     = 5
	tftpOptionAck = 6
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
		cmp := newComparison(fmt.Sprintf("TFTP: 1 MiB, %s, %d clients at once", c.what, c.clients), "CPU ms")
		if err := b.compare(ctx, cmp, append([]server{booter}, peers[c.peer]...), ready, loads(c.clients, c.window), 1e3); err != nil {
			return all, err
		}
		switch {
		case c.clients == 500:
			cmp.Goals = append(cmp.Goals, goal{"failures of muster", float64(cmp.resultFor("muster").Failed), 0, false})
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
	end := time.Now().Add(timeout)
	ask := []byte("\x00\x01" + name + "\x00octet\x00blksize\x00" + strconv.Itoa(tftpBlock) + "\x00tsize\x000\x00")
	if window > 0 {
		ask = append(ask, "windowsize\x00"+strconv.Itoa(window)+"\x00"...)
	}
	to := &net.UDPAddr{IP: net.ParseIP(serverIP), Port: 69}
	last := ask              // the packet to send again after a timeout
	block, granted := 512, 1 // the block size and window size, unless the server acknowledges others
	unacked := 0             // blocks received since the last acknowledgment
	got := make([]byte, 0, len(want))
	in := make([]byte, 4+tftpBlock)
	expect := uint16(1)
	send := func(p []byte) error {
		last = p
		_, err := conn.WriteToUDP(p, to)
		return err
	}
	ack := func(n uint16) error {
		unacked = 0
		return send(binary.BigEndian.AppendUint16([]byte{0, 4}, n))
	}
	if err := send(ask); err != nil {
		return err
	}
	for time.Now().Before(end) {
		conn.SetReadDeadline(time.Now().Add(min(time.Second, timeout)))
		n, from, err := conn.ReadFromUDP(in)
		if err != nil {
			var timeout net.Error
			if errors.As(err, &timeout) && timeout.Timeout() {
				if err := send(last); err != nil {
					return err
				}
				continue
			}
			return err
		}
		// The server answers from a new port, which then identifies the transfer.
		isFromOtherTransfer := to.Port != 69 && from.Port != to.Port
		if n < 4 || isFromOtherTransfer {
			continue
		}
		switch in[1] {
		case tftpOptionAck:
			to = from
			for f := strings.Split(string(in[2:n]), "\x00"); len(f) > 1; f = f[2:] {
				v, _ := strconv.Atoi(f[1])
				switch f[0] {
				case "blksize":
					block = v
				case "windowsize":
					granted = v
				}
			}
			if err := ack(0); err != nil {
				return err
			}
		case tftpData:
			to = from
			if binary.BigEndian.Uint16(in[2:]) != expect {
				// A block was lost or repeated. At the start of a window, ask for the expected block by
				// repeating the last acknowledgment. Within a window, a timeout leads to the repetition.
				if unacked == 0 {
					if err := ack(expect - 1); err != nil {
						return err
					}
				}
				continue
			}
			got = append(got, in[4:n]...)
			expect++
			unacked++
			if n-4 < block { // a short block ends the file
				if err := ack(expect - 1); err != nil {
					return err
				}
				if !bytes.Equal(got, want) {
					return fmt.Errorf("%s: wrong content", name)
				}
				return nil
			}
			if unacked >= granted {
				if err := ack(expect - 1); err != nil {
					return err
				}
			}
		case tftpError:
			return fmt.Errorf("%s: server error: %s", name, in[4:n])
		}
	}
	return fmt.Errorf("%s: timed out after %v with %d bytes", name, timeout, len(got))
}
