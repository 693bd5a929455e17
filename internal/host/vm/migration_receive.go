package vm

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"maps"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"muster.internal/api/resource"
	"muster.internal/internal/sys/atomicfile"
)

// prepare checks that this node can receive the guest, and starts listening for the migration's source.
func (s *server) prepare(v *resource.VM) error {
	if _, err := checkHypervisor(v); err != nil {
		return err
	}
	if err := errors.Join(checkDiskRoom(v), checkMemory(v)); err != nil {
		return err
	}
	for _, d := range v.Disks {
		if d.Ceph == nil {
			continue
		}
		size, err := volumeOf("", d).size()
		if err != nil {
			return fmt.Errorf("cannot open disk %s: %w", d.Name, err)
		}
		if size == 0 {
			return fmt.Errorf("its Ceph cluster has no image %s/%s", d.Ceph.Pool, d.Ceph.Image)
		}
	}
	s.listening.Lock()
	defer s.listening.Unlock()
	s.expected[v.Name] = *v.Migration
	return s.listen()
}

func checkDiskRoom(v *resource.VM) error {
	var needMiB int64
	for _, d := range v.Disks {
		if d.Ceph == nil {
			needMiB += d.SizeMiB
		}
	}
	if err := makeCopyDirectory(v, v.Path()); err != nil {
		return err
	}
	var fs unix.Statfs_t
	if err := unix.Statfs(v.Path(), &fs); err != nil {
		return err
	}
	if freeMiB := int64(fs.Bavail) * int64(fs.Bsize) >> 20; freeMiB < needMiB {
		return fmt.Errorf("its disks need %d MiB, and %s has %d MiB free", needMiB, filepath.Dir(v.Path()), freeMiB)
	}
	return nil
}

func checkMemory(v *resource.VM) error {
	text, _ := os.ReadFile("/proc/meminfo")
	_, rest, _ := strings.Cut(string(text), "MemAvailable:")
	var freeKiB int64
	if _, err := fmt.Sscan(rest, &freeKiB); err != nil {
		return nil // the available memory is unknown, so let the migration try
	}
	if freeMiB := freeKiB >> 10; freeMiB < v.MemoryMiB {
		return fmt.Errorf("it needs %d MiB of memory, and %d MiB are available", v.MemoryMiB, freeMiB)
	}
	return nil
}

// expect decides from the named guest's record r whether the node that the guest migrates from (the
// source) may connect to this node, and updates s.expected. It keeps the migration port open only while
// some source may connect. A source may still connect after its guest has arrived, because it may not
// have learned of the arrival yet.
func (s *server) expect(name string, r *record) {
	s.listening.Lock()
	defer s.listening.Unlock()
	delete(s.expected, name)
	m := r.Migration
	isStillDeclared := r.Instruction != nil && r.Instruction.Attempt == m.Attempt
	if m.Role == resource.MigrationDestination && r.Step != resource.MigrationFailed && isStillDeclared {
		s.expected[name] = m
	}
	if len(s.expected) > 0 {
		if err := s.listen(); err != nil {
			// This is not fatal. The source's message that it has given up the guest can also reach this
			// node through the control plane.
			s.Log(err.Error())
		}
	} else if s.listener != nil {
		s.listener.Close()
		s.listener = nil
	}
}

// listen starts accepting connections from sources, unless the port is already open. The caller must
// hold s.listening.
func (s *server) listen() error {
	if s.listener != nil {
		return nil
	}
	l, err := new(net.ListenConfig).Listen(s.ctx, "tcp", fmt.Sprint(":", resource.MigrationPort))
	if err != nil {
		return fmt.Errorf("cannot listen for migrations: %w", err)
	}
	s.listener = l
	s.running.Go(func() {
		defer context.AfterFunc(s.ctx, func() { l.Close() })()
		var unproved handshakes
		for {
			c, err := l.Accept()
			if errors.Is(err, net.ErrClosed) {
				return
			}
			if err != nil { // such as too many open files
				time.Sleep(pollInterval)
				continue
			}
			unproved.add(c)
			s.running.Go(func() {
				defer c.Close()
				defer context.AfterFunc(s.ctx, func() { c.Close() })()
				in, err := s.authorize(c)
				unproved.remove(c)
				if err == nil {
					s.serve(in)
				}
			})
		}
	})
	return nil
}

// An incoming is an authorized connection from a node that is migrating a guest to this node. It holds
// the guest's name, the ID of the migration attempt, and the kind of stream that the connection carries.
type incoming struct {
	conn                  *tls.Conn
	name, attempt, stream string
}

// authorize performs the TLS handshake and reads the connection's first line. It fails unless that line
// names a migration attempt in s.expected, and the peer's certificate is that of the attempt's source node.
func (s *server) authorize(c net.Conn) (in incoming, err error) {
	s.listening.Lock()
	expected := maps.Clone(s.expected)
	s.listening.Unlock()
	config, err := s.tlsConfig(func(node string) bool {
		return slices.ContainsFunc(slices.Collect(maps.Values(expected)), func(m resource.Migration) bool { return m.Peer == node })
	})
	if err != nil {
		return in, err
	}
	in.conn = tls.Server(c, config)
	c.SetDeadline(time.Now().Add(probeTimeout))
	// Fscanln reads one byte at a time, so it leaves the rest of the stream alone.
	if _, err := fmt.Fscanln(io.LimitReader(in.conn, 256), &in.name, &in.attempt, &in.stream); err != nil {
		return in, err
	}
	if m := expected[in.name]; m.Attempt != in.attempt || m.Peer != in.conn.ConnectionState().PeerCertificates[0].Subject.CommonName {
		return in, errors.New("unexpected attempt")
	}
	return in, c.SetDeadline(time.Time{})
}

// serve handles a connection from the source node of a migration. A memory or disk stream is tunneled
// to the QEMU process that receives the guest. On a control stream, serve first receives the guest. On
// a control or release stream, it then waits until the source releases the guest, that is, gives up its
// right to run it, and resumes the guest on this node.
func (s *server) serve(in incoming) {
	g := s.guest(in.name)
	if in.stream == streamMemory || in.stream == streamDisks {
		g.mu.Lock()
		ctx, isCurrent := g.streams, g.transfer == in.attempt
		g.mu.Unlock()
		if !isCurrent {
			return
		}
		if local, err := net.DialUnix("unix", nil, &net.UnixAddr{Name: filepath.Join(socketDirectory(in.name), in.stream)}); err == nil {
			tunnel(ctx, local, in.conn)
		}
		return
	}
	p := s.newPeer(in.conn)
	defer p.close(nil)
	if in.stream == streamControl && !s.receive(g, in.attempt, p) {
		return
	}
	_, err := p.await(p.ctx, kindReleased)
	if failure, ok := errors.AsType[peerFailure](err); ok {
		// If the failure cannot be recorded, the control plane cancels the attempt later.
		_, _ = s.step(in.name, in.attempt, func(r *record) bool {
			r.Fail(failure.Error())
			return true
		})
	}
	if err != nil {
		return
	}
	if _, err := s.step(in.name, in.attempt, (*record).accept); err != nil {
		_ = p.send(message{Kind: kindFailed, Error: err.Error()})
		return
	}
	g.changing.Lock()
	_, _, _ = s.settle(in.name) // resumes the guest; after an error, server.work retries and logs
	g.changing.Unlock()
	if p.send(message{Kind: kindAccepted}) == nil {
		<-p.ctx.Done() // let the source close first, because closing here could discard the answer
	}
}

// accept calls r.Accept, which records that the source has released the guest. If this node thereby
// gains the right to run the guest, accept also records that the guest has started here.
func (r *record) accept() bool {
	hadRightToRun := r.Holds
	accepted := r.Accept()
	if r.Holds && !hadRightToRun {
		r.markStarted()
	}
	return accepted
}

// receive takes the guest from the source, and reports whether it has arrived. If it fails,
// closing the connection makes libvirt end the incoming QEMU.
func (s *server) receive(g *guest, attempt string, p *peer) bool {
	g.changing.Lock()
	defer g.changing.Unlock()
	// Remove what an earlier attempt has left. An error is handled below, where it can fail this attempt.
	r, _, settleErr := s.settle(g.name)
	if r.Step != resource.MigrationPrepared || r.Migration.Attempt != attempt {
		return false
	}
	ctx, end := g.beginTransfer(s.ctx, &r)
	defer end()
	g.endWith(p) // cancels the transfer if the connection to the source ends
	defer os.RemoveAll(socketDirectory(g.name))
	fail := func(err error) bool {
		s.endAttempt(ctx, g.name, attempt, p, fmt.Errorf("at the destination: %w", describeLibvirtError(err)))
		// Give the source a moment to close first, because closing here could discard the reason just sent.
		_, _ = p.await(timeLimit(p.ctx, time.Second), kindFailed)
		return false
	}
	if settleErr != nil {
		return fail(settleErr)
	}
	r, err := s.step(g.name, attempt, (*record).Receive)
	if err != nil {
		return fail(err)
	}
	if err := s.transferIn(ctx, &r, p); err != nil {
		return fail(err)
	}
	return true
}

// transferIn performs the destination's side of libvirt's migration protocol. When it succeeds, the guest
// is paused on this node, its disks are on stable storage, and the source has been told so.
func (s *server) transferIn(ctx context.Context, r *record, p *peer) error {
	v := &r.VM
	offer, err := p.await(ctx, kindOffer)
	if err != nil {
		return err
	}
	c, err := connect(ctx, v.MigrationDuration()+callTimeout)
	if err != nil {
		return err
	}
	defer c.close()
	text, err := c.acceptOffer(r, offer)
	if err != nil {
		return err
	}
	params, flags := migrationOptions(v)
	params = append(params, parameter("destination_xml", text))
	cookie, _, err := c.DomainMigratePrepare3Params(params, offer.Cookie, uint32(flags))
	c.deleteSecrets(v)
	if err != nil {
		return err
	}
	sent, err := p.ask(ctx, message{Kind: kindReady, Cookie: cookie}, kindSent)
	if err != nil {
		return err
	}
	params = append(params, parameter("destination_name", v.Name))
	if _, cookie, err = c.DomainMigrateFinish3Params(params, sent.Cookie, uint32(flags), 0); err != nil {
		return err
	}
	for _, d := range v.Disks {
		if d.Ceph == nil {
			if err := syncFile(diskFile(r.Incoming, d)); err != nil {
				return err
			}
		}
	}
	if _, err := s.step(v.Name, r.Migration.Attempt, (*record).Arrive); err != nil {
		return err
	}
	return p.send(message{Kind: kindArrived, Cookie: cookie})
}

// acceptOffer checks the source's description of the arriving guest, creates the disks, directories and
// secrets that the guest needs, and returns its libvirt domain XML.
func (c *conn) acceptOffer(r *record, offer message) (string, error) {
	v := &r.VM
	if err := checkOffer(v, offer); err != nil {
		return "", err
	}
	h, err := c.hypervisor()
	if err != nil {
		return "", err
	}
	if blocker := h.Blocker(v, offer.Hypervisor); blocker != "" {
		return "", errors.New(blocker)
	}
	if err := makeCopyDirectory(v, r.Incoming); err != nil {
		return "", err
	}
	for _, d := range v.Disks {
		if d.Ceph == nil {
			if err := volumeOf(r.Incoming, d).create(d.SizeMiB << 20); err != nil {
				return "", err
			}
		}
	}
	if _, _, err := c.makeSocketDirectory(v.Name); err != nil {
		return "", err
	}
	users, err := c.setSecrets(v)
	if err := errors.Join(err, writeSeed(r.Incoming, offer.Seed), atomicfile.SyncDir(r.Incoming)); err != nil {
		return "", err
	}
	return layout{VM: *v, Directory: r.Incoming, CephUsers: users,
		Accelerator: offer.Hypervisor.Accelerator, Machine: offer.Hypervisor.Machine, HasSeed: offer.Seed != nil}.domainXML()
}

// checkOffer returns an error unless the running guest has the hardware that v declares.
func checkOffer(v *resource.VM, offer message) error {
	if offer.Hypervisor == nil {
		return errors.New("the source did not describe its hypervisor")
	}
	mayDiffer := func(field string) bool {
		switch field {
		case resource.FieldDirectory, resource.FieldCloudInit:
			return true
		case resource.FieldBridge: // the bridge may have another name, but the guest cannot gain or lose its NIC
			return v.Bridge != "" && offer.Definition[field] != ""
		}
		return false
	}
	differing := slices.DeleteFunc(resource.VMRestartFields(offer.Definition, v.Definition()), mayDiffer)
	if len(differing) > 0 {
		return fmt.Errorf("the running guest differs from the declaration in %s; let it restart at the source first", strings.Join(differing, ", "))
	}
	return nil
}
