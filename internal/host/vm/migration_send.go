package vm

import (
	"context"
	"encoding/xml"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"time"

	"github.com/digitalocean/go-libvirt"
	"libvirt.org/go/libvirtxml"

	"muster.internal/api/resource"
	"muster.internal/internal/sys/ctxtime"
)

const (
	progressInterval = 2 * time.Second
	// stallTimeout ends a copy to a hung destination, which would block the guest's own writes.
	stallTimeout = time.Minute
	// arrivalTimeout limits how long the source keeps the guest paused for a slow destination.
	arrivalTimeout = 30 * time.Second
)

// migrationOptions returns what both ends pass to libvirt's version 3 migration protocol.
func migrationOptions(v *resource.VM) (params []libvirt.TypedParam, flags libvirt.DomainMigrateFlags) {
	sockets := "unix://" + socketDirectory(v.Name) + "/"
	params = []libvirt.TypedParam{parameter("migrate_uri", sockets+streamMemory)}
	flags = libvirt.MigrateLive | libvirt.MigratePaused
	for i, d := range v.Disks {
		if d.Ceph == nil {
			params = append(params, parameter("migrate_disks", diskTarget(i)))
		}
	}
	if v.HasLocalDisks() {
		params = append(params, parameter("disks_uri", sockets+streamDisks))
		// Synchronous writes let the copy catch up even with a busy disk.
		flags |= libvirt.MigrateNonSharedDisk | libvirt.MigrateNonSharedSynchronousWrites
	}
	return params, flags
}

func parameter(name, value string) libvirt.TypedParam {
	return libvirt.TypedParam{Field: name, Value: *libvirt.NewTypedParamValueString(value)}
}

// A sender is the source node's side of one attempt to migrate a running guest.
type sender struct {
	*server
	guest  *guest
	record record
	peer   *peer
	paused time.Time
}

// send copies the guest to the destination node, lets the destination run it, and records the outcome.
// If the copy fails, closing the streams and the connection makes libvirt end its migration job. The
// method settle then resumes the guest on this node.
func (s *server) send(g *guest) {
	t := &sender{server: s, guest: g}
	var err error
	if t.record, err = s.load(g.name); err != nil {
		return // the caller, advance, loads the record again and reports the error
	}
	attempt := t.record.Migration.Attempt
	ctx, end := g.beginTransfer(s.ctx, &t.record)
	defer end()
	// Record that the copy begins. The record allows this only once for each attempt.
	if _, err = s.step(g.name, attempt, (*record).Send); err != nil {
		return
	}
	defer os.RemoveAll(socketDirectory(g.name))
	if err = t.connect(ctx); err == nil {
		defer t.peer.close(nil)
		err = t.transfer(ctx)
	}
	if err != nil {
		s.endAttempt(ctx, g.name, attempt, t.peer, err)
		return
	}
	// The destination may run the guest only once this node's copy is gone. Make sure of that first.
	if r, _, err := s.settleWithin(g.name, probeTimeout); err == nil && r.Step == resource.MigrationReleased {
		_ = s.release(t.peer, &r, t.paused) // if this fails, advance repeats the release
	}
}

func (t *sender) connect(ctx context.Context) error {
	c, err := t.dial(ctx, t.guest.name, t.record.Migration, streamControl)
	if err != nil {
		return err
	}
	t.peer = t.newPeer(c)
	t.guest.endWith(t.peer) // cancel the transfer if this connection ends
	return nil
}

// transfer performs the source's side of libvirt's migration protocol. It returns nil once the guest has
// arrived at the destination, and the record says that this node has given it up.
func (t *sender) transfer(ctx context.Context) error {
	c, err := connect(ctx, t.record.VM.MigrationDuration()+callTimeout)
	if err != nil {
		return err
	}
	defer c.close()
	d, err := c.lookup(t.guest.name)
	if err != nil {
		return err
	}
	if d.state != resource.GuestRunning {
		return fmt.Errorf("the guest is %s at the source", d.state)
	}
	params, flags := migrationOptions(&t.record.VM)
	flags |= libvirt.MigrateChangeProtection | libvirt.MigrateAutoConverge | libvirt.MigrateAbortOnError
	cookie, definition, err := c.DomainMigrateBegin3Params(d.handle, params, uint32(flags))
	if err != nil {
		return err
	}
	offer, err := t.newOffer(c, definition)
	if err != nil {
		return err
	}
	offer.Cookie = cookie
	ready, err := t.peer.ask(ctx, offer, kindReady)
	if err != nil {
		return err
	}
	streams, closeStreams := context.WithCancel(ctx)
	defer closeStreams()
	if err := t.forwardStreams(streams, c); err != nil {
		return err
	}
	t.running.Go(func() { t.watchProgress(streams, c, d.handle) })
	if cookie, err = c.DomainMigratePerform3Params(d.handle, nil, params, ready.Cookie, flags); err != nil {
		// Wait briefly for a failure message from the destination, which may know the real cause. The
		// result is not needed, because such a message cancels ctx with that cause.
		_, _ = t.peer.await(timeLimit(ctx, time.Second), kindFailed)
		return fmt.Errorf("the copy failed: %w", describeLibvirtError(err))
	}
	copiedMiB, downtime := parseStatistics(cookie)
	t.paused = time.Now().Add(-downtime)
	arrived, err := t.peer.ask(timeLimit(ctx, arrivalTimeout), message{Kind: kindSent, Cookie: cookie}, kindArrived)
	if err != nil {
		return err
	}
	if d, err = c.lookup(t.guest.name); err != nil {
		return err
	}
	if d.state != resource.GuestPaused {
		return fmt.Errorf("the guest is %s at the source after it was copied", d.state)
	}
	_, err = t.step(t.guest.name, t.record.Migration.Attempt, func(r *record) bool {
		r.CopiedMiB = copiedMiB
		return r.GiveUp()
	})
	if err != nil {
		return err
	}
	// The confirmation makes libvirt stop the guest's paused copy on this node. If it fails, the method
	// settle destroys that copy.
	_ = c.DomainMigrateConfirm3Params(d.handle, params, arrived.Cookie, uint32(flags), 0)
	return nil
}

// timeLimit returns a context that limits one wait for the other agent. The caller need not cancel it,
// because it is released when ctx ends.
func timeLimit(ctx context.Context, limit time.Duration) context.Context {
	limited, cancel := context.WithTimeoutCause(ctx, limit, fmt.Errorf("the destination did not answer within %v", limit))
	context.AfterFunc(ctx, cancel)
	return limited
}

// newOffer describes the running guest, whose domain XML is definition, for the destination.
func (t *sender) newOffer(c *conn, definition string) (m message, err error) {
	var running libvirtxml.Domain
	if err := running.Unmarshal(definition); err != nil {
		return m, err
	}
	h, err := c.hypervisor()
	if err != nil {
		return m, err
	}
	m = message{Kind: kindOffer, Definition: t.record.VM.Definition(),
		Hypervisor: &resource.Hypervisor{Accelerator: running.Type, Machine: running.OS.Type.Machine, CPUVendor: h.CPUVendor}}
	m.Seed, err = os.ReadFile(filepath.Join(t.record.Disks, seedFile))
	if errors.Is(err, fs.ErrNotExist) {
		return m, nil // the guest has no cloud-init data
	}
	return m, err
}

// forwardStreams listens on the local sockets to which QEMU sends the guest's memory and disks, and
// tunnels each connection to the destination's agent, until ctx ends.
func (t *sender) forwardStreams(ctx context.Context, c *conn) error {
	uid, gid, err := c.makeSocketDirectory(t.guest.name)
	if err != nil {
		return err
	}
	for _, stream := range []string{streamMemory, streamDisks} {
		path := filepath.Join(socketDirectory(t.guest.name), stream)
		l, err := net.ListenUnix("unix", &net.UnixAddr{Name: path})
		if err != nil {
			return err
		}
		l.SetUnlinkOnClose(false) // the path may belong to the next attempt by then
		context.AfterFunc(ctx, func() { l.Close() })
		if err := os.Lchown(path, uid, gid); err != nil {
			return err
		}
		t.running.Go(func() {
			for {
				local, err := l.AcceptUnix()
				if err != nil {
					return
				}
				t.running.Go(func() {
					defer local.Close()
					if remote, err := t.dial(ctx, t.guest.name, t.record.Migration, stream); err == nil {
						tunnel(ctx, local, remote)
					}
				})
			}
		})
	}
	return nil
}

// watchProgress publishes how much has been copied, until ctx ends. It interrupts the transfer if the
// figures do not change for stallTimeout.
func (t *sender) watchProgress(ctx context.Context, c *conn, d libvirt.Domain) {
	stalled := time.AfterFunc(stallTimeout, func() {
		if ctx.Err() == nil {
			t.guest.interrupt(fmt.Errorf("nothing was copied for %v; check the disks and QEMU at both ends", stallTimeout))
		}
	})
	defer stalled.Stop()
	var last job
	for ctxtime.Sleep(ctx, progressInterval) == nil {
		if now, err := c.job(d); err == nil && now != last && now.kind != libvirt.DomainJobNone {
			last = now
			stalled.Reset(stallTimeout)
			t.guest.mu.Lock()
			t.guest.copied, t.guest.total = int64(now.copied>>20), int64((now.copied+now.remaining)>>20)
			t.guest.mu.Unlock()
			t.Changed()
		}
	}
}

// parseStatistics reads from libvirt's migration cookie how much was copied, and how long the guest was
// paused. It returns zeros if the cookie has no statistics.
func parseStatistics(cookie []byte) (copiedMiB int64, downtime time.Duration) {
	var figures struct {
		Memory         int64 `xml:"statistics>memory_processed"`
		Disk           int64 `xml:"statistics>disk_processed"`
		DowntimeMillis int64 `xml:"statistics>downtime"`
	}
	_ = xml.Unmarshal(cookie, &figures)
	return (figures.Memory + figures.Disk) >> 20, time.Duration(figures.DowntimeMillis) * time.Millisecond
}

// release tells the destination that it may run the guest, and records its acknowledgement. paused is
// when the migration paused the guest, or the zero time if that is unknown.
func (s *server) release(p *peer, r *record, paused time.Time) error {
	if _, err := p.ask(p.ctx, message{Kind: kindReleased}, kindAccepted); err != nil {
		return fmt.Errorf("cannot release the guest to the destination: %w", err)
	}
	_, err := s.step(r.VM.Name, r.Migration.Attempt, func(r *record) bool {
		r.Acknowledge()
		if !paused.IsZero() {
			r.PauseMillis = time.Since(paused).Milliseconds()
		}
		return true
	})
	return err
}

// repeatRelease tells the destination again, over a new connection, that it may run the guest. It is
// needed if the migration's first connection ended before the destination acknowledged that message.
func (s *server) repeatRelease(r *record) error {
	c, err := s.dial(s.ctx, r.VM.Name, r.Migration, streamRelease)
	if err != nil {
		return err
	}
	p := s.newPeer(c)
	defer p.close(nil)
	return s.release(p, r, time.Time{})
}
