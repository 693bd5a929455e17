package quorumpeer

import (
	"context"
	"crypto/ed25519"
	"encoding/binary"
	"encoding/json"
	"io"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"filippo.io/age"

	"muster.internal/api"
	"muster.internal/internal/domain/quorum"
	"muster.internal/internal/testbed"
)

func (n *node) isListening() bool {
	_, is := n.rack.listeners.Load(n.network.Addresses()[0])
	return is
}

func TestColdStart(t *testing.T) {
	testbed.Synctest(t, func(t *testing.T) {
		r := newRack(t, 5)
		a, b, c := r.nodes[0], r.nodes[1], r.nodes[2]
		if r.wait(time.Minute); a.isListening() {
			t.Error("a node listens before it is in a quorum")
		}
		r.change(r.nodes...)
		key := a.diskKey(1)

		r.powerCut()
		r.wait(10 * 365 * 24 * time.Hour)
		r.powerCut(a, b)
		r.wait(time.Minute)
		a.wantEpoch(0)
		wantText(t, a.Keys(), "locked until 3 of its 5 members are running")
		wantText(t, a.logged(), "cannot reach 3 members; node n2: 10.0.0.3:7443: connection refused")
		c.start()
		r.wait(10 * time.Millisecond) // the last member's arrival does not wait for a timer
		for _, n := range r.nodes[:3] {
			n.wantEpoch(1)
		}
		if a.diskKey(1) != key {
			t.Error("the disk key changed")
		}
		_, err := a.Keys().DiskKey("rack2", 1, a.name, "disk1")
		wantText(t, err, "comes from trust quorum rack2")
	})
}

func TestSettledMemberIsSilent(t *testing.T) {
	testbed.Synctest(t, func(t *testing.T) {
		r := formedRack(t, 3)
		r.wait(time.Minute)
		for _, n := range r.nodes {
			if n.tick() {
				t.Errorf("%s keeps sending", n.name)
			}
			n.Peer.mu.Lock()
			for id, remote := range n.remotes {
				if remote.inbound != nil || remote.outbound != nil {
					t.Errorf("%s keeps a connection with %s", n.name, id)
				}
			}
			n.Peer.mu.Unlock()
		}
	})
}

// Only one member hears from the control plane.
func TestRevokedMemberStaysLocked(t *testing.T) {
	testbed.Synctest(t, func(t *testing.T) {
		r := formedRack(t, 5)
		stolen := r.nodes[4]
		r.powerCut(r.nodes[:4]...)
		id := stolen.id()
		r.edit(func() { r.group = r.group.Revoke(id, r.sign) })
		r.nodes[0].sync()
		r.wait(5 * time.Second)
		r.powerCut(r.nodes[1:]...)
		r.wait(5 * time.Second)
		r.nodes[1].wantEpoch(1)
		wantText(t, stolen.Keys(), "was removed from its trust quorum")
		_, _, m, _ := readState(stolen)
		if strings.Contains(stolen.logged()[strings.LastIndex(stolen.logged(), "locked until"):], "unlocked") || m.Report().HasShare || stolen.isListening() {
			t.Errorf("it unlocked, keeps its share, or listens:\n%s", stolen.logged())
		}
	})
}

// A member that was away knows none of its peers, and they have moved.
func TestAddressesAreLearned(t *testing.T) {
	testbed.Synctest(t, func(t *testing.T) {
		r := formedRack(t, 3)
		away, keeper := r.nodes[0], r.nodes[1]
		away.stop()
		id := away.id()
		r.edit(func() { r.reports[id] = api.QuorumReport{Addresses: r.reports[id].Addresses} })
		added := []*node{r.add(), r.add(), r.add(), r.add()}
		r.change(append([]*node{away, keeper}, added...)...)
		r.change(append([]*node{away}, added...)...)
		added[0].network = r.Attach(address(100))
		r.powerCut(added...)
		r.wait(time.Hour)
		away.start()
		r.wait(maxDialDelay + 5*time.Second)
		away.wantEpoch(3)
		for _, n := range []*node{away, added[1]} {
			if saved, _, _, _ := readState(n); saved.Seen[added[0].id()] != "10.0.0.100:7443" {
				t.Errorf("%s has learned %v", n.name, saved.Seen)
			}
		}
	})
}

// A multihomed network announces other addresses first.
type multihomed struct {
	Network
	first []string
}

func (m multihomed) Addresses() []string { return slices.Concat(m.first, m.Network.Addresses()) }

func TestSeveralAddresses(t *testing.T) {
	testbed.Synctest(t, func(t *testing.T) {
		r := newRack(t, 3)
		silent := must(r.Attach(address(99)).Listen()) // never accepts
		defer silent.Close()
		for i, n := range r.nodes {
			n.stop()
			n.network = multihomed{n.network, []string{silent.Addr().String(), address((i+1)%3+1).String() + ":7443", "10.9.9.9:1"}}
			n.start()
			n.sync()
		}
		r.change(r.nodes...)
	})
}

func TestTakenPort(t *testing.T) {
	testbed.Synctest(t, func(t *testing.T) {
		r := formedRack(t, 3)
		a := r.nodes[0]
		r.powerCut(r.nodes[1])
		other := must(a.network.Listen())
		a.start()
		a.sync()
		r.wait(5 * time.Second)
		a.wantEpoch(1) // it can still dial
		wantText(t, a.reported().Error, "cannot listen for peers on 10.0.0.1:7443: address already in use")
		other.Close()
		if r.wait(5 * time.Second); a.reported().Error != "" || !a.isListening() {
			t.Errorf("after the port was freed: %q", a.reported().Error)
		}
	})
}

func TestNothingIsAcknowledgedUnlessSaved(t *testing.T) {
	testbed.Synctest(t, func(t *testing.T) {
		r := formedRack(t, 3)
		for _, n := range r.nodes {
			n.setDiskError(syscall.ENOSPC)
			epoch := r.propose(r.nodes...)
			r.wait(30 * time.Second)
			for _, other := range r.nodes {
				other.wantEpoch(epoch - 1)
			}
			wantText(t, n.reported().Error, "no space left on device")
			n.setDiskError(nil)
			r.wait(2 * maxReportDelay)
			n.wantEpoch(epoch)
		}
	})
}

func TestUnreadableStateIsNeverReplaced(t *testing.T) {
	testbed.Synctest(t, func(t *testing.T) {
		r := formedRack(t, 3)
		a, id := r.nodes[0], r.nodes[0].id()
		a.stop()
		a.setDiskError(syscall.EIO)
		a.start()
		a.Connect(a.name, a)
		wantText(t, a.Sync(t.Context()), "cannot read the trust quorum's saved state: input/output error")
		if got := a.reported(); got.State != nil || !strings.Contains(got.Error, "input/output error") {
			t.Errorf("the control plane has the report %+v", got)
		}
		a.setDiskError(nil)
		r.wait(5 * time.Second)
		a.wantEpoch(1)

		key := a.diskKey(1)
		a.stop()
		a.files[StateFile][100] ^= 1
		a.start()
		if a.sync(); a.id() == id {
			t.Fatal("a member with damaged state kept its ID")
		}
		r.wait(time.Second)
		if r.change(r.nodes...); a.diskKey(1) != key {
			t.Error("the new member does not open the node's old disk")
		}
	})
}

func TestQuorumAndSigningKeyArePinned(t *testing.T) {
	testbed.Synctest(t, func(t *testing.T) {
		r := formedRack(t, 3)
		a := r.nodes[0]
		saved := string(must(a.Read(StateFile)))
		for _, c := range []struct {
			change func()
			want   string
		}{
			{func() { _, r.key, _ = ed25519.GenerateKey(nil) }, "signs with another key"},
			{func() { r.group = quorum.Group{Quorum: "rack2", LastEpoch: 1} }, "refusing to join quorum rack2"},
			{func() { r.group = quorum.Group{} }, ""},
		} {
			r.edit(c.change)
			a.sync()
			r.wait(time.Second)
			wantText(t, a.reported().Error, c.want)
			if a.wantEpoch(1); string(must(a.Read(StateFile))) != saved || !a.isListening() {
				t.Errorf("%q changed the member", c.want)
			}
		}
	})
}

func TestLeave(t *testing.T) {
	for name, leave := range map[string]func(*node){
		"expunged":     func(n *node) { n.Leave() },
		"another node": func(n *node) { n.Connect("other", n) },
	} {
		t.Run(name, func(t *testing.T) {
			testbed.Synctest(t, func(t *testing.T) {
				r := formedRack(t, 3)
				a := r.nodes[0]
				a.setDiskError(syscall.EROFS)
				leave(a)
				a.wantEpoch(0)
				a.setDiskError(nil)
				r.wait(5 * time.Second)
				if _, err := a.Read(StateFile); err == nil || a.isListening() {
					t.Error("it keeps its share or its listener")
				}
			})
		})
	}
}

func TestRecover(t *testing.T) {
	testbed.Synctest(t, func(t *testing.T) {
		r := formedRack(t, 3)
		a, recoveryKey := r.nodes[0], []byte("# a comment\n"+r.recovery.String()+"\n")
		key := a.diskKey(1)
		r.change(r.nodes...)
		r.powerCut()
		_, err := Recover(t.Context(), a, a.network, recoveryKey)
		wantText(t, err, "check that muster-host is running")
		a.start()
		_, err = Recover(t.Context(), a, a.network, []byte(must(age.GenerateX25519Identity()).String()))
		wantText(t, err, "does not open epoch 2 of quorum rack1")
		mistyped := r.recovery.String()[:60]
		if _, err = Recover(t.Context(), a, a.network, []byte(mistyped)); err == nil || strings.Contains(err.Error(), mistyped[20:]) {
			t.Errorf("a mistyped key gave %v", err)
		}
		a.wantEpoch(0)

		must(Recover(t.Context(), a, a.network, recoveryKey))
		a.sync()
		r.wait(time.Second)
		if r.change(a, r.add(), r.add()); a.diskKey(1) != key {
			t.Error("the new quorum does not open a disk of the old one")
		}

		var c quorum.Certificate
		json.Unmarshal(must(r.nodes[4].Read(CertificateFile)), &c)
		if got := must(must(Unlock(&c, recoveryKey)).DiskKey("rack1", 1, a.name, "disk1")); string(got) != key {
			t.Error("another member's certificate does not give the disk's key")
		}
	})
}

// A stranger claims a member's node ID, with another key.
func TestStranger(t *testing.T) {
	testbed.Synctest(t, func(t *testing.T) {
		r := formedRack(t, 3)
		a, b := r.nodes[0], r.nodes[1]
		_, _, m, _ := readState(b)
		request := m.Tick().Send[0].Data.Reveal()
		_, self, _, _ := readState(b)
		impostor, network := must(newIdentity(b.name, make([]byte, ed25519.SeedSize))), r.Attach(address(50))
		answers := func(as *identity, h hello, frame []byte) (count int) {
			c := must(dial(t.Context(), network, as, a.id(), a.network.Addresses(), h))
			defer c.close()
			c.tls.Write(frame)
			for ; ; count++ {
				if _, err := readFrame(c.tls, quorum.MaxMessageSize); err != nil {
					return count
				}
			}
		}
		framed := append(binary.BigEndian.AppendUint32(nil, uint32(len(request))), request...)
		if n := answers(self, hello{}, framed); n != 1 {
			t.Errorf("a member got %d answers", n)
		}
		log, saved := a.logged(), string(must(a.Read(StateFile)))
		if n := answers(impostor, hello{Port: 1}, framed) + answers(impostor, hello{Secret: make([]byte, 32)}, []byte("\xff\xff\xff\xff")); n != 0 {
			t.Errorf("a stranger got %d answers", n)
		}
		if a.logged() != log || string(must(a.Read(StateFile))) != saved {
			t.Errorf("a stranger changed the log or the state:\n%s", a.logged())
		}
		_, err := dial(t.Context(), network, self, r.nodes[2].id(), a.network.Addresses(), hello{})
		wantText(t, err, "something other than this member answers there")
	})
}

// slowNetwork delays each write, so that a handshake lasts long enough to be displaced.
type slowNetwork struct{ Network }

type slowConn struct{ net.Conn }

func (n slowNetwork) Dial(ctx context.Context, address string) (net.Conn, error) {
	c, err := n.Network.Dial(ctx, address)
	return slowConn{c}, err
}

func (c slowConn) Write(b []byte) (int, error) {
	time.Sleep(300 * time.Millisecond)
	return c.Conn.Write(b)
}

func TestFloodDoesNotStarveMembers(t *testing.T) {
	testbed.Synctest(t, func(t *testing.T) {
		r := formedRack(t, 3)
		r.powerCut()
		ctx, stop := context.WithCancel(t.Context())
		targets := []string{r.nodes[0].network.Addresses()[0], r.nodes[1].network.Addresses()[0]}
		var flood sync.WaitGroup
		flood.Go(func() {
			// Pacing: the connections are load, on the fake clock.
			for i := 0; ctx.Err() == nil; i++ {
				if c, err := r.Attach(address(1000+i)).Dial(ctx, targets[i%2]); err == nil {
					flood.Go(func() { io.Copy(io.Discard, c) })
				}
				time.Sleep(2 * time.Millisecond)
			}
		})
		for _, n := range r.nodes[:2] {
			n.network = slowNetwork{n.network}
			n.start()
		}
		r.wait(4500 * time.Millisecond)
		stop()
		for _, n := range r.nodes[:2] {
			n.Peer.mu.Lock()
			if open := len(n.limiter.waiting); open < maxUnknownConns || open > maxUnknownConns+maxPerAddress {
				t.Errorf("%s has %d unidentified connections", n.name, open)
			}
			n.Peer.mu.Unlock()
			n.wantEpoch(1)
		}
		flood.Wait()
	})
}

func TestTCP(t *testing.T) {
	network := TCP{Address: testbed.Address()}
	l := must(network.Listen())
	defer l.Close()
	_, err := network.Listen()
	wantText(t, err, "address already in use; free the port, or set MUSTER_QUORUM_LISTEN=:PORT")
	_, err = TCP{Address: "example.com:1"}.Listen()
	wantText(t, err, "must be IP:PORT or :PORT")
	if got := (TCP{Primary: func() string { return "2001:db8::1" }}).Addresses(); got[0] != "[2001:db8::1]:7443" {
		t.Errorf("got %v", got)
	}
}

func TestDir(t *testing.T) {
	d := &Dir{Path: t.TempDir()}
	if err := d.Write(StateFile, []byte("share")); err != nil || must(os.Stat(filepath.Join(d.Path, StateFile))).Mode() != 0o600 {
		t.Errorf("writing gave %v, or others can read the file", err)
	}
	if err := d.Write(StateFile, nil); err != nil || len(must(os.ReadDir(d.Path))) > 0 {
		t.Errorf("deleting gave %v, or left a file", err)
	}
}

func TestCertificateFile(t *testing.T) {
	testbed.Synctest(t, func(t *testing.T) {
		r := formedRack(t, 3)
		a := r.nodes[0]
		first := must(a.Read(CertificateFile))
		r.change(r.nodes...)
		second := string(must(a.Read(CertificateFile)))
		a.stop()
		a.Write(CertificateFile, first) // the power failed between the two writes
		if a.start(); string(must(a.Read(CertificateFile))) != second {
			t.Error("the certificate is older than the key that the disks will get")
		}

		// The machines are enrolled again, after the control plane was lost.
		for _, n := range r.nodes {
			n.Leave()
		}
		r.edit(func() { r.group = quorum.Group{Quorum: "rack2"} })
		for _, n := range r.nodes {
			n.sync()
		}
		r.change(r.nodes...)
		wantText(t, string(must(a.Read(CertificateFile))), "rack2")
		if kept, _ := a.Read("quorum-certificate-rack1.json"); string(kept) != second {
			t.Error("the recovery key can no longer open the old disks")
		}
	})
}

func TestNewAddressWithFullDisk(t *testing.T) {
	testbed.Synctest(t, func(t *testing.T) {
		r := formedRack(t, 3)
		a, b := r.nodes[0], r.nodes[1]
		r.powerCut(a)
		a.setDiskError(syscall.ENOSPC)
		b.network = r.Attach(address(50))
		b.start()
		r.wait(10 * time.Second)
		a.wantEpoch(1)
		b.wantEpoch(1)
		a.setDiskError(nil)
		r.wait(2 * time.Second)
		wantText(t, string(must(a.Read(StateFile))), address(50).String())
	})
}
