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
	"sync/atomic"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/quorumpeer"
	"muster.internal/internal/sim"
)

// A diskLock opens a node's simulated encrypted disks, for one boot of the node. It gets their keys by
// running the real code of a member of the trust quorum, the group of nodes that share the secret
// from which disk keys are derived. Apart from watchKeys, only the agent's main loop uses it.
type diskLock struct {
	*quorumpeer.Peer
	m                 *machine
	open              map[string]bool  // by disk ID
	hasEncryptedDisks atomic.Bool      // the last declaration has encrypted disks
	appliedKeys       *quorumpeer.Keys // the quorum's keys at the start of the last apply
}

// startQuorum starts the node's member of the trust quorum, with every encrypted disk closed.
func (m *machine) startQuorum(ctx context.Context, log func(string)) *diskLock {
	ip, _ := netip.ParseAddr(m.node.Address) // the address was validated with the kernel arguments
	k := &diskLock{m: m, open: map[string]bool{}}
	k.Peer = quorumpeer.Start(ctx, quorumpeer.Config{Store: poolFiles{m}, Network: m.peers.Attach(ip), Log: log})
	m.node.Resources.Mount = k.mount
	k.closeDisks()
	return k
}

// closeDisks locks and unmounts every encrypted disk.
func (k *diskLock) closeDisks() {
	clear(k.open)
	maps.DeleteFunc(k.m.node.Resources.Entries, func(_ resource.Ref, e sim.Entry) bool {
		return e.From != nil && e.From.Disk != nil && e.From.Disk.Encrypted
	})
}

// mount opens an encrypted disk with its key from the trust quorum. It formats a new disk, and rekeys
// a disk whose key comes from an older epoch, or version, of the quorum's secret.
// It does nothing for a disk that is not encrypted.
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
		derived, err := withKey(old)
		if err != nil {
			return err
		}
		if derived.KeyHash != old.KeyHash {
			return fmt.Errorf("the key of epoch %d does not open disk %s", old.Epoch, d.ID)
		}
		k.open[d.ID] = true
	}
	epoch, _ := keys.Epoch() // if the keys are missing, a new disk fails in withKey below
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
	k.m.hw.Volumes[d.ID] = v
	k.open[d.ID] = true
	return k.m.save()
}

// beginApply prepares for an apply of d, as the real agent does. The caller must call the returned
// function after the apply, even if there is an error. Normally that function passes the state of the
// encrypted disks to the node's member of the trust quorum. If the trigger is TriggerCutOff, the node
// was expunged: it leaves the quorum, and the returned function closes its disks.
func (k *diskLock) beginApply(d *resource.Declaration, trigger string) (end func(), err error) {
	if trigger == agent.TriggerCutOff {
		k.hasEncryptedDisks.Store(false)
		return k.closeDisks, k.Leave()
	}
	isEncrypted := func(r resource.Resource) bool { return r.Disk != nil && r.Disk.Encrypted }
	k.hasEncryptedDisks.Store(slices.ContainsFunc(d.Resources, isEncrypted)) // first, so that watchKeys misses no change
	k.appliedKeys = k.Keys()
	return func() { k.SetDisks(k.describeDisks(d)) }, nil
}

// describeDisks returns the state of the disks in d that have been formatted with encryption.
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

// takeNewKeys reports whether the keys of the encrypted disks have changed since the last apply or call.
func (k *diskLock) takeNewKeys() bool {
	keys := k.Keys()
	hasChanged := keys != k.appliedKeys
	k.appliedKeys = keys
	return hasChanged && k.hasEncryptedDisks.Load()
}

// watchKeys wakes the agent's main loop whenever the keys of the encrypted disks change, until ctx ends.
func (k *diskLock) watchKeys(ctx context.Context) {
	for {
		select {
		case <-k.KeysChanged():
			if k.hasEncryptedDisks.Load() {
				k.m.waker.Wake()
			}
		case <-ctx.Done():
			return
		}
	}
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
