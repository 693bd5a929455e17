package host

import (
	"context"
	"os"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/host/linux"
	"muster.internal/internal/host/nodeclient"
	"muster.internal/internal/host/quorumpeer"
	"muster.internal/internal/host/storage"
)

// startQuorum starts the node's member of the trust quorum, the group of nodes that together unlock their
// encrypted disks, from its saved state. The member runs concurrently with the main loop, so that it
// answers its peers during an apply and without the control plane.
func (n *linuxNode) startQuorum() nodeclient.Subsystem {
	n.quorumDir.Path = n.dir
	network := quorumpeer.TCP{Address: os.Getenv(quorumpeer.ListenVariable), Primary: linux.Address}
	n.quorum = quorumpeer.Start(n.ctx, quorumpeer.Config{Store: &n.quorumDir, Network: network, Log: n.Log})
	n.e.linuxMachine().DataDisks.Keys = diskKeys{n.quorum}
	return nodeclient.Quorum(n.quorum, n.Log)
}

// watchDiskKeys checks the declared disks whenever the keys of encrypted disks change, until ctx ends.
func (n *linuxNode) watchDiskKeys(ctx context.Context) {
	for {
		select {
		case <-n.quorum.KeysChanged():
			n.monitor.checkDisks()
		case <-ctx.Done():
			return
		}
	}
}

// diskKeys implements storage.DiskKeys.
type diskKeys struct{ peer *quorumpeer.Peer }

func (k diskKeys) Newest() (storage.KeySource, error) {
	keys := k.peer.Keys()
	epoch, err := keys.Epoch()
	return storage.KeySource{Quorum: keys.Quorum, Epoch: epoch, Node: keys.Node}, err
}

func (k diskKeys) Key(from storage.KeySource, disk string) ([]byte, error) {
	return k.peer.Keys().DiskKey(from.Quorum, from.Epoch, from.Node, disk)
}

// reportDiskKeys tells the node's member of the trust quorum which epoch's key each encrypted disk of d uses,
// and whether the disk is open. d must have just been applied.
func (n *linuxNode) reportDiskKeys(d *resource.Declaration) {
	m := n.e.linuxMachine()
	declared := storage.EncryptedDisks(d)
	sources := m.DataDisks.DiskKeySources(declared)
	var disks []api.QuorumDisk
	for _, disk := range declared {
		if source, formatted := sources[disk.ID]; formatted {
			disks = append(disks, api.QuorumDisk{ID: disk.ID, Epoch: source.Epoch, Open: m.DataDisks.IsVolumeOpen(disk.ID)})
		}
	}
	n.quorum.SetDisks(disks)
}

// leaveQuorum deletes an expunged node's share of the trust quorum's secret. Call closeDisks once the node's
// workloads have stopped, to lock its encrypted disks. Failures of both are only logged, because they must
// not delay the confirmation that the workloads have stopped.
func (n *linuxNode) leaveQuorum() (closeDisks func()) {
	if err := n.quorum.Leave(); err != nil {
		n.Log("cannot delete this node's share of the trust quorum, will retry: " + err.Error())
	}
	return func() {
		err := n.withStore(func(s *store) error { return n.e.linuxMachine().DataDisks.CloseEncryptedDisks(s.ledger.All()) })
		if err != nil {
			n.Log("cannot close the encrypted disks, which stay readable until this machine is off: " + err.Error())
		}
	}
}
