package hardware

import (
	"context"
	"encoding/binary"
	"errors"
	"io/fs"
	"maps"
	"net"
	"os"
	"path"
	"slices"
	"strconv"
	"sync"
	"time"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"muster.internal/api"
	"muster.internal/internal/proto/lldp"
	"muster.internal/internal/sys/ctxtime"
)

const (
	// neighborHold is the least time between two changes of a NIC's LLDP neighbor, because each change
	// causes a report to the control plane.
	neighborHold = 30 * time.Second
	// framePause is the delay after an LLDP frame that closely follows another. The kernel drops what
	// its buffer cannot hold in that time, so a flood costs the agent little.
	framePause = 100 * time.Millisecond
)

// A NeighborWatcher listens for the LLDP announcements of switches. It sends nothing.
type NeighborWatcher struct {
	// Changed receives a value when a NIC has a new neighbor.
	Changed chan struct{}

	ctx context.Context
	m   *System

	mu    sync.Mutex
	ports map[int]*switchPort // by interface index
}

// A switchPort holds the LLDP neighbor of one NIC.
type switchPort struct {
	neighbor         api.Neighbor
	changed, expires time.Time
	stop             context.CancelFunc // ends the listening
}

// observe records an announcement, and reports whether the neighbor has changed. While one
// neighbor keeps announcing itself, another on the same cable does not replace it.
func (p *switchPort) observe(n api.Neighbor, ttl time.Duration, now time.Time) (changed bool) {
	same := n.Chassis == p.neighbor.Chassis && n.Port == p.neighbor.Port
	isNew := n != p.neighbor && ttl > 0 // a TTL of 0 announces that the port is shutting down
	mayReplace := now.Sub(p.changed) >= neighborHold && (same || now.After(p.expires))
	changed = isNew && mayReplace
	if changed {
		p.neighbor, p.changed = n, now
	}
	if same || changed {
		// Remember the neighbor for its announced TTL, but for at least 30 seconds and at most 10 minutes.
		p.expires = now.Add(min(max(ttl, neighborHold), 20*neighborHold))
	}
	return changed
}

// WatchNeighbors returns a watcher that works until ctx is done.
func (m *System) WatchNeighbors(ctx context.Context) *NeighborWatcher {
	return &NeighborWatcher{Changed: make(chan struct{}, 1), ctx: ctx, m: m, ports: map[int]*switchPort{}}
}

// Annotate returns a copy of nics with the neighbors that are known. It begins to listen on NICs
// that it has not seen before, stops on those that are gone, and never waits.
func (w *NeighborWatcher) Annotate(nics []api.NIC) []api.NIC {
	w.mu.Lock()
	defer w.mu.Unlock()
	nics = slices.Clone(nics)
	gone := maps.Clone(w.ports) // by index; a NIC that reappears, as a BMC's does after a reset, gets a new index
	for i := range nics {
		nics[i].Neighbor = nil
		index, err := strconv.Atoi(ReadAttribute(w.m.Sys, path.Join("class/net", nics[i].Name, "ifindex")))
		if err != nil {
			continue
		}
		delete(gone, index)
		if p := w.ports[index]; p == nil {
			ctx, stop := context.WithCancel(w.ctx)
			w.ports[index] = &switchPort{stop: stop}
			if err := w.listen(ctx, index, w.ports[index]); err != nil && !errors.Is(err, fs.ErrPermission) {
				w.m.Log.Warn("cannot listen for LLDP; the inventory will not name this NIC's switch", "nic", nics[i].Name, "error", err)
			}
		} else if time.Now().Before(p.expires) {
			nics[i].Neighbor = new(p.neighbor)
		}
	}
	for index, p := range gone {
		p.stop()
		delete(w.ports, index)
	}
	return nics
}

// listen records in p the LLDP announcements that arrive on the interface with this index, in the background
// until ctx ends. The socket is bound to the physical NIC, so it also works for a member of a bond or bridge.
func (w *NeighborWatcher) listen(ctx context.Context, index int, p *switchPort) error {
	fd, err := unix.Socket(unix.AF_PACKET, unix.SOCK_RAW|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, 0)
	if err != nil {
		return err
	}
	group := unix.PacketMreq{Ifindex: int32(index), Type: unix.PACKET_MR_MULTICAST, Alen: uint16(len(lldp.NearestBridge))}
	copy(group.Address[:], lldp.NearestBridge[:])
	protocol := binary.NativeEndian.Uint16(binary.BigEndian.AppendUint16(nil, lldp.EtherType)) // in network byte order
	err = errors.Join(
		unix.SetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_RCVBUF, 16<<10),
		unix.Bind(fd, &unix.SockaddrLinklayer{Protocol: protocol, Ifindex: index}),
		unix.SetsockoptPacketMreq(fd, unix.SOL_PACKET, unix.PACKET_ADD_MEMBERSHIP, &group),
	)
	if err != nil {
		unix.Close(fd)
		return err
	}
	socket := os.NewFile(uintptr(fd), "lldp")
	context.AfterFunc(ctx, func() { socket.Close() })
	go func() {
		frame := make([]byte, 1514) // the largest ordinary Ethernet frame
		var lastFrame time.Time
		for ctx.Err() == nil {
			size, _ := socket.Read(frame) // ignore errors: a read fails once whenever the link goes down, and later reads work again
			// Pause only in a flood, because the end of each pause is a wake-up.
			if time.Since(lastFrame) < framePause {
				ctxtime.Sleep(ctx, framePause)
			}
			lastFrame = time.Now()
			n, ttl, err := lldp.Parse(frame[:size])
			if err != nil {
				continue
			}
			w.mu.Lock()
			changed := p.observe(n, ttl, time.Now())
			w.mu.Unlock()
			if changed {
				select {
				case w.Changed <- struct{}{}:
				default:
				}
			}
		}
	}()
	return nil
}

// RaiseIdleNICs brings up the NICs that are down, so that switches announce themselves on them.
// Those NICs neither answer ARP nor accept IP packets, since that would divert the boot NIC's traffic and
// expose the machine to other networks. The settings are never undone, so call it only on a machine that
// will reboot before it runs workloads.
func (m *System) RaiseIdleNICs(nics []api.NIC) {
	for _, n := range nics {
		if err := raiseIdleNIC(n.Name); err != nil {
			m.Log.Warn("cannot bring up a NIC; the inventory will not name its switch", "nic", n.Name, "error", err)
		}
	}
}

func raiseIdleNIC(nic string) error {
	link, err := netlink.LinkByName(nic)
	if err != nil {
		return err
	}
	if link.Attrs().Flags&net.FlagUp != 0 {
		return nil // already up
	}
	for _, setting := range []string{"ipv4/conf/" + nic + "/rp_filter", "ipv6/conf/" + nic + "/disable_ipv6"} {
		if err := os.WriteFile("/proc/sys/net/"+setting, []byte("1"), 0); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
	}
	if err := netlink.LinkSetARPOff(link); err != nil {
		return err
	}
	return netlink.LinkSetUp(link)
}
