package dev

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"net/netip"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/quorumpeer"
	"muster.internal/internal/sim"
)

// A diskLock runs the real member of the trust quorum for one boot of a node, and opens simulated
// encrypted disks with its keys. Only the agent's main loop uses it.
type diskLock struct {
	*quorumpeer.Peer
	m        *machine
	open     map[string]bool  // by disk ID
	declared bool             // the last declaration has encrypted disks
	applied  *quorumpeer.Keys // at the start of the last apply
}

// startQuorum starts the node's member, with every encrypted disk closed.
func (m *machine) startQuorum(ctx context.Context, log func(string)) *diskLock {
	ip, _ := netip.ParseAddr(m.node.Address) // the booter's arguments were validated
	k := &diskLock{m: m, open: map[string]bool{}}
	k.Peer = quorumpeer.Start(ctx, quorumpeer.Config{Store: poolFiles{m}, Network: m.peers.Attach(ip), Log: log})
	m.node.Resources.Mount = k.mount
	k.closeDisks()
	return k
}

func (k *diskLock) closeDisks() {
	clear(k.open)
	maps.DeleteFunc(k.m.node.Resources.Entries, func(_ resource.Ref, e sim.Entry) bool {
		return e.From != nil && e.From.Disk != nil && e.From.Disk.Encrypted
	})
}

// mount formats, opens and rekeys an encrypted disk.
func (k *diskLock) mount(d *resource.DataDisk) error {
	if !d.Encrypted {
		return nil
	}
	k.m.mu.Lock()
	defer k.m.mu.Unlock()
	keys := k.Keys()
	withKey := func(v sim.Volume) (sim.Volume, error) {
		key, err := keys.DiskKey(v.Quorum, v.Epoch, v.Node, d.ID)
		if err != nil {
			return v, fmt.Errorf("%w: %w", agent.ErrLocked, err)
		}
		v.KeyHash = fmt.Sprintf("%x", sha256.Sum256(key))
		return v, nil
	}
	old, formatted := k.m.hw.Volumes[d.ID]
	if formatted && !k.open[d.ID] {
		if v, err := withKey(old); err != nil {
			return err
		} else if v != old {
			return fmt.Errorf("the key of epoch %d does not open disk %s", old.Epoch, d.ID)
		}
		k.open[d.ID] = true
	}
	epoch, _ := keys.Epoch() // withKey returns the error
	if formatted && epoch <= old.Epoch {
		return nil
	}
	v, err := withKey(sim.Volume{Quorum: keys.Quorum, Epoch: epoch, Node: keys.Node})
	if err != nil {
		return err
	}
	if k.m.hw.Volumes == nil {
		k.m.hw.Volumes = map[string]sim.Volume{}
	}
	k.m.hw.Volumes[d.ID], k.open[d.ID] = v, true
	return k.m.save()
}

// beginApply does what the real agent does before an apply, and returns what it does afterward.
func (k *diskLock) beginApply(d *resource.Declaration, trigger string) (end func(), err error) {
	if trigger == agent.TriggerCutOff {
		k.declared = false
		return k.closeDisks, k.Leave()
	}
	k.applied = k.Keys()
	k.declared = slices.ContainsFunc(d.Resources, func(r resource.Resource) bool { return r.Disk != nil && r.Disk.Encrypted })
	return func() { k.SetDisks(k.describeDisks(d)) }, nil
}

func (k *diskLock) describeDisks(d *resource.Declaration) (disks []api.QuorumDisk) {
	k.m.mu.Lock()
	defer k.m.mu.Unlock()
	for _, r := range d.Resources {
		if r.Disk == nil {
			continue
		}
		if v, formatted := k.m.hw.Volumes[r.Disk.ID]; formatted {
			disks = append(disks, api.QuorumDisk{ID: r.Disk.ID, Epoch: v.Epoch, Open: k.open[r.Disk.ID]})
		}
	}
	return disks
}

func (k *diskLock) needsApply() bool { return k.declared && k.Keys() != k.applied }

// interruptible calls wait with a context that ends when new keys call for an apply.
func (k *diskLock) interruptible(parent context.Context, wait func(context.Context) error) (interrupted bool, err error) {
	if !k.declared {
		return false, wait(parent)
	}
	ctx, cancel := context.WithCancel(parent)
	done := make(chan struct{})
	go func() {
		defer close(done)
		defer cancel()
		for !k.needsApply() && ctx.Err() == nil {
			select {
			case <-k.KeysChanged():
			case <-ctx.Done():
			}
		}
	}()
	err = wait(ctx)
	interrupted = err != nil && ctx.Err() != nil && parent.Err() == nil
	cancel()
	<-done
	if interrupted {
		return true, nil
	}
	return false, err
}

// poll calls LinkNext, and sends the quorum's report if the response asks for it.
func (n *nodeTransport) poll(q api.LinkPoll) (a api.LinkResponse, err error) {
	q.Quorum = n.quorum.Connect(n.Node(), n.certClient)
	limited, cancel := n.m.untilDiskFault(n.ctx)
	defer cancel()
	if n.hasTasks {
		defer time.AfterFunc(taskPollLimit, cancel).Stop()
	}
	if n.installing.ID != "" {
		defer time.AfterFunc(time.Until(n.installing.doneAt), cancel).Stop()
	}
	interrupted, err := n.quorum.interruptible(limited, func(ctx context.Context) (err error) {
		a, err = n.guests.pollUntilChange(ctx, func(ctx context.Context) (api.LinkResponse, error) { return n.certClient.LinkNext(ctx, q) })
		return err
	})
	if interrupted || err != nil && limited.Err() != nil && n.ctx.Err() == nil {
		return api.LinkResponse{NextSeconds: 1}, nil
	}
	if a.Quorum {
		if err := n.quorum.Sync(n.ctx); err != nil {
			n.Log("cannot report on the trust quorum: " + err.Error())
		}
	}
	return a, err
}

// TakeTrigger implements agent.Link.
func (l *linkedNode) TakeTrigger() string {
	if l.transport.patched {
		l.transport.patched = false
		return agent.TriggerPatch
	}
	k := l.transport.quorum
	if !k.needsApply() {
		return ""
	}
	k.applied = k.Keys()
	return agent.TriggerDisk
}

// poolFiles implements quorumpeer.Store in a machine's pool.
type poolFiles struct{ m *machine }

func (p poolFiles) Read(name string) ([]byte, error) {
	p.m.mu.Lock()
	defer p.m.mu.Unlock()
	if data := p.m.hw.Driver().ReadFile(name); data != nil {
		return data, nil
	}
	return nil, fs.ErrNotExist
}

func (p poolFiles) Write(name string, data []byte) error {
	p.m.mu.Lock()
	defer p.m.mu.Unlock()
	return errors.Join(p.m.hw.Driver().WriteFile(name, data), p.m.save())
}
